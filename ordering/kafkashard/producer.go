package kafkashard

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// producer owns a publisher's client. A client whose producer id has failed never works again, even when the cause was
// temporary, such as a missing permission or an expired transactional id. So it is replaced.
type producer struct {
	options []kgo.Opt
	current atomic.Pointer[kgo.Client]

	mu     sync.Mutex  // serializes repairs
	fenced atomic.Bool // another process has the transactional id, and a new client would take it back
}

func (p *producer) client() *kgo.Client { return p.current.Load() }

// repair replaces the client if a failed publish has left it unusable. If that is not possible now, the next publish
// fails and tries again.
func (p *producer) repair(ctx context.Context, failure error) {
	if !p.mu.TryLock() {
		return // A concurrent publish is repairing it.
	}
	defer p.mu.Unlock()
	if errors.Is(failure, kerr.ProducerFenced) {
		p.fenced.Store(true)
	}
	if p.fenced.Load() || ctx.Err() != nil || !p.needsNewClient(ctx) {
		return
	}
	p.client().Close() // Some hooks serve only one client at a time.
	if client, err := newClient(p.options...); err == nil {
		p.current.Store(client)
	}
}

func (p *producer) needsNewClient(ctx context.Context) bool {
	client := p.client()
	id, epoch, err := client.ProducerID(ctx)
	refusal, refused := errors.AsType[*kerr.Error](err)
	if !refused || refusal.Retriable {
		return false
	}
	stopOnDataLoss, _ := client.OptValue(kgo.StopProducerOnDataLossDetected).(bool)
	if stopOnDataLoss && (errors.Is(err, kerr.OutOfOrderSequenceNumber) || errors.Is(err, kerr.UnknownProducerID)) {
		return false
	}
	transactionalID, _ := client.OptValue(kgo.TransactionalID).(string)
	if transactionalID == "" || id < 0 {
		return true
	}
	if !errors.Is(err, kerr.ProducerFenced) {
		err = reclaim(ctx, client, transactionalID, id, epoch)
	}
	p.fenced.Store(errors.Is(err, kerr.ProducerFenced) || errors.Is(err, kerr.InvalidProducerEpoch))
	return err == nil || errors.Is(err, kerr.InvalidProducerIDMapping)
}

// reclaim asks the coordinator for a transactional id as its previous holder. Unlike a new client's request, this one
// is refused if another process has taken the id since.
func reclaim(ctx context.Context, client *kgo.Client, transactionalID string, id int64, epoch int16) error {
	timeout, _ := client.OptValue(kgo.TransactionTimeout).(time.Duration)
	request := kmsg.NewPtrInitProducerIDRequest()
	request.TransactionalID, request.ProducerID, request.ProducerEpoch = &transactionalID, id, epoch
	request.TransactionTimeoutMillis = int32(timeout.Milliseconds()) //nolint:gosec // The brokers have accepted it.
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.ErrorCode)
}
