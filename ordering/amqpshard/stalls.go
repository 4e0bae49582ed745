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

// unroutedShard stands for the unrouted queue where a shard's number is needed.
const unroutedShard = -1

var (
	errForgotten = errors.New("the broker has dropped the consumer without notice, as when it gives up a new queue")
	errNoLeader  = errors.New("it has no leader: check that most of its nodes run, with rabbitmq-queues quorum_status")
	errHeld      = errors.New("messages wait in it, and another consumer is the active one: " +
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

	// Only checkConsumers uses these. They are as of its last call.
	lastDelivered uint64
	lastWaiting   int
}

// watch has a consumer checked until stop is called. The result's context ends with errForgotten if the broker has lost
// that consumer. RabbitMQ tells nobody when it deletes a new quorum queue that has not elected its leader in time.
func (s *session) watch(ctx context.Context, c *watchedConsumer) (_ context.Context, stop func()) {
	ctx, c.end = context.WithCancelCause(ctx)
	s.consumers.Store(c, true)
	return ctx, func() {
		s.consumers.Delete(c)
		s.EndStandstill(c.shard)
		c.end(nil)
	}
}

// checkConsumers looks at the queues of the consumers that have no unfinished message. So it cannot take a slow handler
// for a standstill, and ending a consumer interrupts no handler.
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

// checkStates ends the consumers that the broker has forgotten, and judges the queues of the others.
func (s *session) checkStates(ctx context.Context, url string, states map[*watchedConsumer]amqp.Queue) {
	mayProbe := true
	for c, state := range states {
		isForgotten, hasLeader := state.Consumers == 0 && state.Messages > 0, false
		if state.Consumers == 0 && state.Messages == 0 && mayProbe && c.intake.isSingleActive() {
			var err error
			isForgotten, err = s.lacksConsumers(ctx, url, c.intake)
			hasLeader = err == nil
			mayProbe = hasLeader // Queues lose their leaders together, and each probe could wait for answerTimeout.
		}
		switch {
		case isForgotten:
			c.end(errForgotten)
		case hasLeader:
			s.EndStandstill(c.shard)
		default:
			s.judge(c, state)
		}
		if _, isWatched := s.consumers.Load(c); !isWatched { // It has ended during the look.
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
	_ = conn.withChannel(func(ch *amqp.Channel) error { // Other errors prove nothing.
		for _, c := range consumers {
			state, err := ch.QueueDeclarePassive(c.intake.queue, true, false, false, false, nil)
			switch {
			case isNoQueue(err):
				c.end(errForgotten)
			case isRefused(err, amqp.AccessRefused, ""): // The broker logs every denied request.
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

// lacksConsumers probes a queue that reports neither messages nor consumers. That is also the report for a queue whose
// leader is missing or slow. Only a queue with a leader accepts a new consumer, and otherwise the result is an error.
//
// The queue must have a single active consumer, so that the probe stands in line and takes no message from a live one. The
// broker counts only the active consumer, so the count means something only after the probe has left. The probe has its
// own connection, because the broker answers it for a queue without a leader by closing the connection, or not at all.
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
		if err != nil || during.Consumers == 0 { // A count that misses the probe cannot be trusted.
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
	// Instances that have not divided the shards all stand in line at every queue, as they do at the unrouted one.
	isOwn := c.shard != unroutedShard && s.isAssigned.Load()
	switch {
	case state.Consumers == 0:
		s.NoteStandstill(c.shard, queueError(c.intake.queue, errNoLeader), prefetch.StallAfter)
	case isOwn && state.Messages >= max(1, c.lastWaiting):
		// The shard's previous owner may take its CloseTimeout.
		s.NoteStandstill(c.shard, queueError(c.intake.queue, errHeld), prefetch.StallAfter+s.Patience)
	default:
		s.EndStandstill(c.shard)
	}
	c.lastWaiting = state.Messages
}

func queueError(queue string, err error) error { return fmt.Errorf("queue %q: %w", queue, err) }
