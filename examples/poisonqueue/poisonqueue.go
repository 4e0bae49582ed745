// Package poisonqueue lists, requeues and discards the messages that Watermill's PoisonQueue has stored on RabbitMQ or
// Kafka. It is a recipe to copy into your service: see docs/operations/poison-queue.md.
//
// Each call visits only the messages that are there when it starts, so it ends by itself, and a message that fails again
// stays in the poison queue. A message is removed only after the broker has confirmed its copy. So a killed call loses
// nothing, but may leave duplicates. Run one call at a time.
package poisonqueue

import (
	"context"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
)

// patience limits each wait for the broker.
const patience = 30 * time.Second

// Queue is a [RabbitMQ] or a [Kafka].
type Queue interface {
	// visit shows each present message to take, in the order of its shard. It stops at the first error.
	visit(ctx context.Context, take taker) error
}

// taker reports whether a message is to be removed from the poison queue. After an error the message stays.
type taker func(*message.Message) (taken bool, err error)

// All selects every message.
func All(*message.Message) bool { return true }

// List returns the messages, and leaves them in the poison queue.
func List(ctx context.Context, queue Queue) (messages []*message.Message, err error) {
	err = queue.visit(ctx, func(msg *message.Message) (bool, error) {
		messages = append(messages, msg)
		return false, nil
	})
	return messages, err
}

// Requeue moves the selected messages back to the topics on which they failed, and returns their number. The function
// selects may also correct a message. Use one of the library's publishers: Watermill's own reports success for a message
// that RabbitMQ routes to no queue.
func Requeue(
	ctx context.Context, queue Queue, publisher message.Publisher, selects func(*message.Message) bool,
) (requeued int, err error) {
	err = queue.visit(ctx, func(msg *message.Message) (bool, error) {
		if !selects(msg) {
			return false, nil
		}
		topic := msg.Metadata.Get(middleware.PoisonedTopicKey)
		if topic == "" {
			return false, fmt.Errorf("message %q has no metadata field %s: set it when you select the message",
				msg.UUID, middleware.PoisonedTopicKey)
		}
		delete(msg.Metadata, middleware.PoisonedTopicKey)
		delete(msg.Metadata, middleware.PoisonedHandlerKey)
		delete(msg.Metadata, middleware.PoisonedSubscriberKey)
		// While this field is present, the library's publishers fail unless a queue takes the message. They also accept
		// it without an entity, and do not make it look newly published.
		msg.Metadata.Set(middleware.ReasonForPoisonedKey, "")
		if err := publisher.Publish(topic, msg); err != nil {
			return false, fmt.Errorf("requeue message %q: %w", msg.UUID, err)
		}
		requeued++
		return true, nil
	})
	return requeued, err
}

// Discard gives the selected messages up, and returns their number.
func Discard(ctx context.Context, queue Queue, selects func(*message.Message) bool) (discarded int, err error) {
	err = queue.visit(ctx, func(msg *message.Message) (bool, error) {
		if !selects(msg) {
			return false, nil
		}
		discarded++
		return true, nil
	})
	return discarded, err
}
