package kafkashard

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
)

// epoch is a producer's id and epoch, under which the client numbers its batches.
type epoch struct {
	id     int64
	number int16
}

// producer owns a publisher's client. A client whose producer id has failed never works again, even when the cause was
// temporary, such as a missing permission or an expired transactional id. So it is replaced.
type producer struct {
	options         []kgo.Opt
	isTransactional bool
	current         atomic.Pointer[kgo.Client]
	written         writtenTopics

	mu     sync.Mutex  // serializes repairs
	fenced atomic.Bool // another process has the transactional id, and a new client would take it back

	// Only a transactional producer sets these. Publisher.turn guards them.
	open      *epoch // the epoch of the transaction that the client has begun and not ended, or nil
	endFailed bool   // The client has failed to end that transaction.
	aborted   *epoch // the epoch for which abortAs has succeeded since the last commit, or nil
}

func connectProducer(config Config, shards *shards) (*producer, error) {
	options, err := config.options(shards)
	if err != nil {
		return nil, err
	}
	p := &producer{isTransactional: config.TransactionalID != ""}
	p.options = append(slices.Clip(options), kgo.WithHooks(&p.written))
	client, err := config.connect(p.options)
	if err != nil {
		return nil, err
	}
	p.current.Store(client)
	return p, nil
}

func (p *producer) client() *kgo.Client { return p.current.Load() }

// repair replaces the client if a failed publish has left it unusable. If that is not possible now, the next publish
// fails and tries again.
func (p *producer) repair(ctx context.Context, failure error) {
	if !p.mu.TryLock() {
		return // A concurrent publish is repairing it.
	}
	defer p.mu.Unlock()
	if p.provesFencing(failure) {
		p.fenced.Store(true)
	}
	if p.fenced.Load() || ctx.Err() != nil || !p.needsNewClient(ctx, failure) {
		return
	}
	if p.replaceClient(ctx) == nil && p.isTransactional {
		// A new client takes the id from whoever has it. By the next publish, that could be a successor.
		_, _, _ = p.client().ProducerID(ctx)
	}
}

// provesFencing reports whether a client's error says that another process has the transactional id. After abortAs it
// need not: if Kafka 4 has raised the epoch for an abort, it refuses the client's own EndTxn in a version below 5.
func (p *producer) provesFencing(err error) bool {
	return errors.Is(err, kerr.ProducerFenced) && p.aborted == nil
}

func (p *producer) replaceClient(ctx context.Context) error {
	p.client().Close() // Some hooks serve only one client at a time.
	client, err := newClient(p.options...)
	if err == nil {
		_ = kafkaprobe.SkipSilentSeeds(ctx, client) // The next request reports brokers that do not respond.
		p.current.Store(client)
	}
	return err
}

func (p *producer) beginTransaction(ctx context.Context) (current epoch, err error) {
	if err = p.client().BeginTransaction(); err == nil {
		current.id, current.number, err = p.client().ProducerID(ctx)
	}
	if err == nil {
		p.open = &current
	}
	return current, err
}

func (p *producer) endTransaction(ctx context.Context, how kgo.TransactionEndTry) error {
	err := p.client().EndTransaction(ctx, how)
	if err == nil {
		p.open = nil
		if how == kgo.TryCommit {
			p.aborted = nil
		}
	}
	p.endFailed = p.open != nil
	return err
}

// abortBeforeRecovery calls abortAs if the client is about to ask for a new epoch by itself. Up to 1.22.3, franz-go
// does that without an abort after it has failed to end a transaction, and after a leader has refused its epoch.
func (p *producer) abortBeforeRecovery(ctx context.Context) error {
	if p.open == nil {
		return nil
	}
	if !p.endFailed {
		if _, _, err := p.client().ProducerID(ctx); !errors.Is(err, kerr.InvalidProducerEpoch) {
			return nil
		}
	}
	return p.abortAs(ctx, *p.open)
}

// renew replaces a transactional client, unless another process has taken its transactional id.
func (p *producer) renew(ctx context.Context, current epoch) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.reclaim(ctx, current); err != nil {
		return err
	}
	return p.replaceClient(ctx)
}

func (p *producer) needsNewClient(ctx context.Context, failure error) bool {
	if p.abortBeforeRecovery(ctx) != nil { // ProducerID can start that recovery.
		return false
	}
	client := p.client()
	id, number, err := client.ProducerID(ctx)
	refusal, refused := errors.AsType[*kerr.Error](err)
	if err != nil && !refused && p.isTransactional && id >= 0 && errors.Is(failure, err) {
		// Before Kafka 4.0, a connection that fails while partitions are added can also fail the id for good. The client
		// then keeps that very error. A new one is from its request for the next epoch, which it repeats by itself.
		return p.reclaim(ctx, epoch{id, number}) == nil
	}
	waitsForID := id < 0 && kafkaprobe.IsLoginLimit(err) // The client asks for one again.
	if !refused || refusal.Retriable || waitsForID {
		return false
	}
	stopOnDataLoss, _ := client.OptValue(kgo.StopProducerOnDataLossDetected).(bool)
	if stopOnDataLoss && (errors.Is(err, kerr.OutOfOrderSequenceNumber) || errors.Is(err, kerr.UnknownProducerID)) {
		return false
	}
	if !p.isTransactional || id < 0 {
		return true
	}
	if p.provesFencing(err) {
		p.fenced.Store(true)
		return false
	}
	return p.reclaim(ctx, epoch{id, number}) == nil
}

// reclaim asks the coordinator for the transactional id as its previous holder, and returns nil if a new client may
// take that id. Unlike a new client's request, this one is refused if another process has taken the id since.
func (p *producer) reclaim(ctx context.Context, previous epoch) error {
	if err := p.abortAs(ctx, previous); err != nil {
		return err
	}
	client := p.client()
	transactionalID, _ := client.OptValue(kgo.TransactionalID).(string)
	timeout, _ := client.OptValue(kgo.TransactionTimeout).(time.Duration)
	request := kmsg.NewPtrInitProducerIDRequest()
	request.TransactionalID, request.ProducerID, request.ProducerEpoch = &transactionalID, previous.id, previous.number
	request.TransactionTimeoutMillis = int32(timeout.Milliseconds()) //nolint:gosec // The brokers have accepted it.
	err := p.askCoordinator(ctx, func() error {
		response, err := request.RequestWith(ctx, kafkaprobe.Patient{Client: client})
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(response.ErrorCode)
	})
	if errors.Is(err, kerr.InvalidProducerIDMapping) { // The id has expired, so nobody has it.
		return nil
	}
	return err
}

// abortAs aborts an epoch's transaction, if it has one. It must succeed before each request for the next epoch.
//
// A coordinator responds to that request by fencing any open transaction, without comparing epochs. An old process would
// thus fence its successor, and before Kafka 4.0 a sole publisher would fence itself. An abort is refused instead, and
// changes nothing, if another process has taken the id.
//
// It is not repeated after a success: if the response with the next epoch is lost, that epoch looks like a successor's.
func (p *producer) abortAs(ctx context.Context, holder epoch) error {
	if p.aborted != nil && *p.aborted == holder {
		return nil
	}
	request := kmsg.NewPtrEndTxnRequest()
	request.TransactionalID, _ = p.client().OptValue(kgo.TransactionalID).(string)
	request.ProducerID, request.ProducerEpoch = holder.id, holder.number
	err := p.askCoordinator(ctx, func() error { return sendEndTxn(ctx, kafkaprobe.Patient{Client: p.client()}, request) })
	if errors.Is(err, kerr.ProducerFenced) && p.mayHaveExpired(ctx, request.TransactionalID, holder) {
		p.fenced.Store(false) // The request for the next epoch decides.
		err = nil
	}
	// The epoch has no open transaction, or the coordinator has another producer id, which it does compare.
	if err != nil && !errors.Is(err, kerr.InvalidTxnState) && !errors.Is(err, kerr.InvalidProducerIDMapping) {
		return err
	}
	p.aborted = &holder
	return nil
}

// sendEndTxn sends a request in the version that suits the cluster's transaction.version. Kafka 4 always offers version 5.
// But with a transaction.version of 0, as after an upgrade from Kafka 3, the coordinator fails to store its result, and
// then refuses the transactional id to every process.
func sendEndTxn(ctx context.Context, client kafkaprobe.Patient, request *kmsg.EndTxnRequest) error {
	cluster, err := kmsg.NewPtrApiVersionsRequest().RequestWith(ctx, client)
	if err != nil {
		return err
	}
	var response kmsg.Response
	if slices.ContainsFunc(cluster.FinalizedFeatures, isTransactionVersion2) {
		response, err = client.Request(ctx, request)
	} else {
		response, err = sendToCoordinator(ctx, client, request.TransactionalID, endTxnV4{request})
	}
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.(*kmsg.EndTxnResponse).ErrorCode)
}

func isTransactionVersion2(feature kmsg.ApiVersionsResponseFinalizedFeature) bool {
	return feature.Name == "transaction.version" && feature.MaxVersionLevel >= 2
}

// endTxnV4 limits a request's version. The client does not know this type, and so cannot route it.
type endTxnV4 struct{ *kmsg.EndTxnRequest }

func (endTxnV4) MaxVersion() int16 { return 4 }

func sendToCoordinator(
	ctx context.Context, client kafkaprobe.Patient, transactionalID string, request kmsg.Request,
) (kmsg.Response, error) {
	const transactionCoordinator = 1
	find := kmsg.NewPtrFindCoordinatorRequest()
	find.CoordinatorKey, find.CoordinatorType = transactionalID, transactionCoordinator
	found, err := find.RequestWith(ctx, client)
	if err == nil {
		err = kerr.ErrorForCode(found.ErrorCode)
	}
	if err != nil {
		return nil, err
	}
	return client.Broker(int(found.NodeID)).RetriableRequest(ctx, request)
}

// mayHaveExpired reports whether the coordinator's state is what the expiry of an epoch's transaction leaves: aborted,
// under the next epoch. Kafka 4 then still grants the holder a new epoch, but refuses its abort if kgo.MaxVersions limits
// the client to the requests of Kafka 3.
func (p *producer) mayHaveExpired(ctx context.Context, transactionalID string, holder epoch) bool {
	request := kmsg.NewPtrDescribeTransactionsRequest()
	request.TransactionalIDs = []string{transactionalID}
	response, err := request.RequestWith(ctx, kafkaprobe.Patient{Client: p.client()})
	if err != nil || len(response.TransactionStates) != 1 {
		return false
	}
	found := response.TransactionStates[0]
	isAborted := found.State == "PrepareAbort" || found.State == "CompleteAbort"
	return isAborted && found.ProducerID == holder.id && found.ProducerEpoch == holder.number+1
}

// askCoordinator repeats a request while the coordinator is moving or still ending a transaction, and notes whether its
// response fences this producer.
func (p *producer) askCoordinator(ctx context.Context, request func() error) error {
	err := request()
	for (errors.Is(err, kerr.ConcurrentTransactions) || kerr.IsRetriable(err)) && async.Pause(ctx, 20*time.Millisecond) {
		err = request()
	}
	if errors.Is(err, kerr.ProducerFenced) || errors.Is(err, kerr.InvalidProducerEpoch) {
		p.fenced.Store(true)
	}
	return err
}
