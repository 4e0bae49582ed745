package broker

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Subscriber is a [message.Subscriber] for one consumer group. It is safe for concurrent use.
type Subscriber struct{ shards shardSubscriber }

// Subscribe does what [Subscriber.SubscribeInitialize] does, and delivers the messages of this instance's shards, each
// shard in order. Subscribing to a topic twice gives [ordering.ErrSubscribed]: two handlers of a topic need two groups.
func (s *Subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	if err := checkTopic(topic); err != nil {
		return nil, err
	}
	return s.shards.Subscribe(ctx, topic)
}

// SubscribeInitialize creates the topic if it is missing, and makes the broker keep its messages for the group. It
// returns [ordering.ErrShards] if the number of shards differs from that on the broker, and
// [ordering.ErrInvalidOption] for an invalid topic or an empty Config.Group.
func (s *Subscriber) SubscribeInitialize(topic string) error {
	if err := checkTopic(topic); err != nil {
		return err
	}
	return s.shards.SubscribeInitialize(topic)
}

// Ready returns nil while every subscription has its shards or is on standby. Use it in a readiness check.
func (s *Subscriber) Ready(ctx context.Context) error { return s.shards.Ready(ctx) }

// Close gives running handlers Config.CloseTimeout to finish, and disconnects. It may be called more than once.
func (s *Subscriber) Close() error { return s.shards.Close() }

// publishOnly is the subscriber of a Config without a group.
type publishOnly struct{}

var errNoGroup = invalid("Config.Group is empty: set it to subscribe")

func (publishOnly) Subscribe(context.Context, string) (<-chan *message.Message, error) {
	return nil, errNoGroup
}

func (publishOnly) SubscribeInitialize(string) error { return errNoGroup }
func (publishOnly) Ready(context.Context) error      { return nil }
func (publishOnly) Close() error                     { return nil }
