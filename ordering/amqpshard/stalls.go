package amqpshard

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// unroutedShard stands for the queue of messages that match no shard, wherever a shard's number is needed.
const unroutedShard = -1

var (
	errForgotten = errors.New("the broker has dropped the consumer without notice, as when it gives up a new queue " +
		"that has not elected its leader in time")
	errNoLeader = errors.New("it has no leader: check that most of its nodes run, with rabbitmq-queues quorum_status")
	errHeld     = errors.New("messages wait in it, and another consumer is the active one: " +
		"find that with rabbitmqctl list_consumers, and close it; if it is this instance's, the queue may have been " +
		"deleted and created again (docs/operations/incidents.md#a-shard-is-not-read)")
)

// watchedConsumer is a consumer of a quorum queue. Other types are not watched: a stream, for one, always reports
// messages and never a consumer.
type watchedConsumer struct {
	shard              int
	intake             intake
	end                context.CancelCauseFunc
	delivered, settled atomic.Uint64

	// The values of delivered and of the queue's length at the last call of checkConsumers, which alone uses these fields.
	lastDelivered uint64
	lastWaiting   int
}

// watch registers a consumer for checkConsumers until stop is called. The returned context ends with errForgotten if
// the broker has lost that consumer. RabbitMQ tells nobody when it deletes a new quorum queue that has not elected its
// leader in time.
func (s *session) watch(ctx context.Context, c *watchedConsumer) (_ context.Context, stop func()) {
	ctx, c.end = context.WithCancelCause(ctx)
	s.consumers.Store(c, true)
	return ctx, func() {
		s.consumers.Delete(c)
		s.EndStandstill(c.shard)
		c.end(nil)
	}
}

// checkConsumers looks for queues that have stopped delivering. It skips consumers that have an unfinished message, so
// it cannot mistake a slow handler for a stalled queue, and ending a consumer interrupts no handler.
func (s *session) checkConsumers(ctx context.Context, conn *connection) {
	var idle []*watchedConsumer
	for key := range s.consumers.Range {
		c := key.(*watchedConsumer) //nolint:forcetypeassert // there is nothing else
		delivered := c.delivered.Load()
		if delivered != c.lastDelivered {
			c.lastDelivered = delivered
			s.EndStandstill(c.shard)
		}
		if c.settled.Load() == delivered {
			idle = append(idle, c)
		}
	}
	s.checkStates(ctx, conn.url, s.inspectQueues(conn, idle))
}

// checkStates ends the consumers that the broker has forgotten, and notes whether the other consumers' queues have
// stopped delivering.
func (s *session) checkStates(ctx context.Context, url string, states map[*watchedConsumer]amqp.Queue) {
	mayProbe := true
	for c, state := range states {
		isForgotten, hasLeader := state.Consumers == 0 && state.Messages > 0, false
		if state.Consumers == 0 && state.Messages == 0 && mayProbe && c.intake.isSingleActive() {
			var err error
			isForgotten, err = s.lacksConsumers(ctx, url, c.intake)
			hasLeader = err == nil
			// Stop probing after the first failure. Queues lose their leaders together, and each further probe could
			// wait for answerTimeout.
			mayProbe = hasLeader
		}
		switch {
		case isForgotten:
			c.end(errForgotten)
		case hasLeader:
			s.EndStandstill(c.shard)
		default:
			s.judge(c, state)
		}
		if _, isWatched := s.consumers.Load(c); !isWatched {
			// The consumer has stopped during this check, so withdraw any standstill that was just noted for its shard.
			s.EndStandstill(c.shard)
		}
	}
}

// inspectQueues returns the state of the consumers' queues, as far as the broker responds. It ends a consumer whose
// queue is missing.
func (s *session) inspectQueues(conn *connection, consumers []*watchedConsumer) map[*watchedConsumer]amqp.Queue {
	if len(consumers) == 0 {
		return nil
	}
	states := map[*watchedConsumer]amqp.Queue{}
	// The error is ignored, because only the refusals that are handled below prove anything about a queue.
	_ = conn.withChannel(func(ch *amqp.Channel) error {
		for _, c := range consumers {
			state, err := ch.QueueDeclarePassive(c.intake.queue, true, false, false, false, nil)
			switch {
			case isNoQueue(err):
				c.end(errForgotten)
			case isRefused(err, amqp.AccessRefused, ""):
				// Stop checking this consumer, because the broker logs every denied request.
				s.consumers.Delete(c)
				s.EndStandstill(c.shard)
			}
			if err != nil {
				return err
			}
			states[c] = state
		}
		return nil
	})
	return states
}

// lacksConsumers reports whether a queue that shows neither messages nor consumers really has no consumer. The broker
// shows the same counts for a queue whose leader is missing or slow. So lacksConsumers starts a second consumer as a
// probe. Only a queue with a leader accepts the probe, and otherwise the result is an error.
//
// The queue must have a single active consumer, so that the probe waits behind a live consumer and takes no message from
// it. The broker counts only the active consumer, so the count means something only after the probe has left. The probe has
// its own connection, because the broker answers it for a queue without a leader by closing the connection, or not at all.
func (s *session) lacksConsumers(ctx context.Context, url string, in intake) (lacks bool, err error) {
	config := s.config
	config.URLs = []string{url}
	conn, err := open(ctx, nil, config, s.name, func(conn *connection) error {
		defer conn.within(answerTimeout)()
		ch, _, err := consume(conn, in)
		if err != nil {
			return err
		}
		during, err := ch.QueueDeclarePassive(in.queue, true, false, false, false, nil)
		conn.closeChannel(ch)
		// The probe was consuming during this count, so a count of 0 shows that the broker's counts cannot be trusted.
		if err != nil || during.Consumers == 0 {
			return err
		}
		async.Pause(ctx, answer) // The queue learns of the closed channel a moment later.
		return conn.withChannel(func(ch *amqp.Channel) error {
			after, err := ch.QueueDeclarePassive(in.queue, true, false, false, false, nil)
			lacks = after.Consumers == 0
			return err
		})
	})
	if err != nil {
		return false, err
	}
	conn.close()
	return lacks, nil
}

// judge notes whether the queue of an idle consumer has stopped delivering.
func (s *session) judge(c *watchedConsumer, state amqp.Queue) {
	// Waiting messages are suspicious only in a shard that is assigned to this instance. All instances consume the unrouted
	// queue, and every queue if they have not divided the shards, so there another consumer may rightly be the active one.
	isOwn := c.shard != unroutedShard && s.isAssigned.Load()
	switch {
	case state.Consumers == 0:
		s.NoteStandstill(c.shard, queueError(c.intake.queue, errNoLeader), prefetch.StallAfter)
	case isOwn && state.Messages >= max(1, c.lastWaiting):
		// Allow extra time, because the shard's previous owner may take its CloseTimeout (s.Patience) to release it.
		s.NoteStandstill(c.shard, queueError(c.intake.queue, errHeld), prefetch.StallAfter+s.Patience)
	default:
		s.EndStandstill(c.shard)
	}
	c.lastWaiting = state.Messages
}

func queueError(queue string, err error) error { return fmt.Errorf("queue %q: %w", queue, err) }
