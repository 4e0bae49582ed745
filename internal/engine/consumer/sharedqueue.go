package consumer

import (
	"context"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/membership"
)

// This file keeps a handler from starting if it would compete with another consumer for a RabbitMQ queue.

const (
	problemSharedQueue = "several instances consume one RabbitMQ queue that has no single active consumer, so KeepOrder " +
		"cannot keep the order: move to a queue with x-single-active-consumer in config.Queue.Arguments, or to " +
		"amqpshard.WithConsistentHash (docs/brokers/watermill.md), or stop each instance before the next one starts"

	// peerWait is how long a starting instance waits for another one's heartbeat, which is sent every second.
	peerWait = 3 * time.Second
)

// needsBrokersOrder reports whether the handler has KeepOrder. Sequence, which has a Position extractor, restores the order
// by itself.
func (c *consumer) needsBrokersOrder() bool {
	extractors := &c.config.Execution.Extractors
	return extractors.Entity != nil && extractors.Position == nil
}

// keepsOrderOnSharedQueue reports whether a second instance would break the order. This module's subscriber knows its
// queue only once it has subscribed.
func (c *consumer) keepsOrderOnSharedQueue() bool {
	obstacle := c.reader.Obstacle()
	return c.needsBrokersOrder() && (c.traits.SharedQueue || obstacle != nil && obstacle.Shared)
}

// subscribeAlone subscribes, and checks for another instance as soon as the queue is known to be shared.
func (c *consumer) subscribeAlone(ctx context.Context, topic string) (_ <-chan *message.Message, err error) {
	ctx, unsubscribe := context.WithCancel(c.withReader(ctx))
	var incoming <-chan *message.Message
	defer func() {
		if err != nil {
			unsubscribe()
			c.handBack(incoming)
		}
	}()
	if err := c.refuseSecondInstance(ctx); err != nil {
		return nil, err
	}
	if incoming, err = c.inner.Subscribe(ctx, topic); err == nil && !c.traits.SharedQueue {
		err = c.refuseSecondInstance(ctx)
	}
	return incoming, err
}

// handBack waits for the end of a cancelled subscription that has no event loop. Incoming may be nil.
func (c *consumer) handBack(incoming <-chan *message.Message) {
	for incoming != nil {
		select {
		case c.idle <- struct{}{}:
		case msg, isOpen := <-incoming:
			if !isOpen {
				return
			}
			msg.Nack()
		}
	}
}

// refuseSecondInstance returns an error if this instance would take an entity's events away from a running one. An
// instance that has just crashed looks alive too, so only a new heartbeat counts.
//
// Letting both instances wait would not keep the order: when one leaves, its message is redelivered behind the other's.
func (c *consumer) refuseSecondInstance(ctx context.Context) error {
	if !c.keepsOrderOnSharedQueue() || !c.member.RecentCrash() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, peerWait)
	defer cancel()
	for !membership.SharesTopic(c.member) {
		if !async.Pause(ctx, peerWait/60) {
			return nil
		}
	}
	return c.refuseStart(problemSharedQueue)
}

// refuseSecondHandler returns an error if another handler reads the topic through the same subscriber of watermill-amqp,
// which derives the queue's name from the topic alone.
func (c *consumer) refuseSecondHandler() error {
	for _, other := range c.plugins.consumers() {
		isSameQueue := c.amqpSubscriber != nil && c.amqpSubscriber == other.amqpSubscriber &&
			c.executor.Route.SubscribeTopic == other.executor.Route.SubscribeTopic
		if isSameQueue && !async.IsClosed(other.closing) {
			return c.refuseStart(fmt.Sprintf("it would share one queue with the handler %q, so that each misses the other's "+
				"messages and duplicates: if both need every message, give each a subscriber with a queue of its own; "+
				"if they do the same work, keep one handler, with middleware.Concurrency", other.executor.Route.Handler))
		}
	}
	return nil
}

func (c *consumer) refuseStart(problem string) error {
	return fmt.Errorf("%w: middleware: handler %q: %s", core.ErrInvalidOption, c.executor.Route.Handler, problem)
}
