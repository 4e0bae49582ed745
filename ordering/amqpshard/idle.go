package amqpshard

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

var (
	errForgotten = fmt.Errorf("%w without notice", errCancelled)
	errNoLeader  = errors.New("it does not respond: check that most of its nodes run")
	errHeld      = errors.New("messages wait in it, and another consumer is the active one: " +
		"find that with rabbitmqctl list_consumers, and close it")
)

// watchedConsumer is a consumer of a quorum queue. Other types are not watched: a stream, for one, always reports
// messages and never a consumer.
type watchedConsumer struct {
	isShard            bool
	end                context.CancelCauseFunc
	delivered, settled atomic.Uint64

	// Only checkConsumers uses what follows.
	lastDelivered uint64
	waiting       int
	lastGood      time.Time
}

// watch has a consumer checked until stop is called. The result's context ends with errForgotten if the broker has lost
// that consumer. RabbitMQ tells nobody when it deletes a new quorum queue that has not elected its leader in time.
func (s *session) watch(ctx context.Context, queue string, c *watchedConsumer) (_ context.Context, stop func()) {
	ctx, c.end = context.WithCancelCause(ctx)
	c.lastGood = time.Now()
	s.consumers.Store(queue, c)
	return ctx, func() {
		s.consumers.CompareAndDelete(queue, c)
		c.end(nil)
	}
}

// checkConsumers looks at the queues whose consumers have had nothing to do since the last call. So it costs nothing
// under traffic, and cannot take a slow handler for a standstill.
func (s *session) checkConsumers(conn *connection) {
	idle := map[string]*watchedConsumer{}
	for queue, value := range s.consumers.Range {
		c := value.(*watchedConsumer) //nolint:forcetypeassert // there is nothing else
		if n := c.delivered.Load(); n != c.lastDelivered || c.settled.Load() < n {
			c.lastDelivered, c.lastGood = n, time.Now()
		} else {
			idle[queue.(string)] = c //nolint:forcetypeassert // there is nothing else
		}
	}
	var stalls error
	defer func() { s.SetStall(stalls) }()
	if len(idle) == 0 {
		return
	}
	_ = conn.withChannel(func(ch *amqp.Channel) error { // Other errors prove nothing.
		for queue, c := range idle {
			state, err := ch.QueueDeclarePassive(queue, true, false, false, false, nil)
			switch {
			case isNoQueue(err) || state.Messages > 0 && state.Consumers == 0:
				c.end(errForgotten)
			case isRefused(err, amqp.AccessRefused, ""): // The broker logs every denied request.
				s.consumers.CompareAndDelete(queue, c)
			case err == nil:
				if why := s.judge(c, state); why != nil {
					stalls = errors.Join(stalls, fmt.Errorf("queue %q: %w", queue, why))
				}
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// judge returns why an idle consumer's queue stands still, or nil. The shard's previous owner may take its CloseTimeout.
func (s *session) judge(c *watchedConsumer, state amqp.Queue) (why error) {
	switch {
	case state.Consumers == 0: // A queue without a leader reports neither messages nor consumers.
		why = errNoLeader
	case c.isShard && s.isAssigned.Load() && state.Messages >= max(1, c.waiting):
		why = errHeld
	default:
		c.lastGood = time.Now()
	}
	if c.waiting = state.Messages; time.Since(c.lastGood) < prefetch.StallAfter+s.Patience {
		return nil
	}
	return why
}

// declareAgain restores what the broker has lost of a topic that was declared before, and reports a deleted queue.
func (s *session) declareAgain(conn *connection) error {
	// A single queue that a custom TopologyBuilder does not create may never have existed.
	if hasExisted := s.hasConsumed.Load() || s.source.intake(0).position != nil; hasExisted && !s.isTransient {
		responded := conn.within(declareTimeout)
		queue := missingQueue(conn, s.source.queues())
		if responded(); queue != "" {
			s.NoteLoss()
			s.warn(fmt.Sprintf("the queue %q has been deleted, with any messages in it (docs/operations/lost-messages.md)", queue))
		}
	}
	return s.source.declare(conn)
}
