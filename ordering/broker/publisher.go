package broker

import (
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// ErrUnknownTopic is matched by the error for publishing to a topic that nobody has subscribed to or declared. The
// messages are not stored, and publishing succeeds once the topic exists.
var ErrUnknownTopic = errors.New("broker: unknown topic: subscribe to it first, or list it in Config.Topics")

// Publisher is a [message.Publisher] that sends all messages of a key to one shard. It is safe for concurrent use.
type Publisher struct{ shards shardPublisher }

// Publish returns nil once the broker has stored all messages.
//
// Nothing was sent if the error is an [ordering.KeyError], [ordering.ErrInvalidOption] (the topic's name),
// [ordering.ErrInvalidMessage] (metadata that either broker rejects) or [ordering.ErrClosed]. An
// [ordering.PublishError] tells the outcome of each message, and may wrap [ErrUnknownTopic].
func (p *Publisher) Publish(topic string, messages ...*message.Message) error {
	if err := checkTopic(topic); err != nil {
		return err
	}
	if len(messages) == 0 {
		return nil
	}
	for _, msg := range messages {
		if err := p.StampKey(topic, msg); err != nil {
			return err
		}
		if err := checkMessage(topic, msg); err != nil {
			return fmt.Errorf("broker: publish to topic %q: %w", topic, err)
		}
	}
	return p.shards.Publish(topic, messages...)
}

// checkMessage applies the rules of both brokers, so that a message that works today still works after a switch.
func checkMessage(topic string, msg *message.Message) error {
	_, rabbitErr := amqpshard.Marshaler{}.Marshal(msg)
	_, kafkaErr := kafkashard.Marshaler{}.Marshal(topic, msg)
	return errors.Join(rabbitErr, kafkaErr)
}

// StampKey sets [ordering.PartitionKeyMetadata] from Config.Key. The outbox calls it before it stores a message.
func (p *Publisher) StampKey(topic string, msg *message.Message) error {
	return p.shards.StampKey(topic, msg)
}

// Close waits for messages in flight and disconnects. It may be called more than once.
func (p *Publisher) Close() error { return p.shards.Close() }
