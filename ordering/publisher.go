package ordering

import (
	"github.com/ThreeDotsLabs/watermill/message"
)

// NewPublisher returns pub with the partition key stamped on every message (see
// [StampKey]). Publish sends nothing and returns a [KeyError] if one of its
// messages has no usable key. The publishers of amqpshard, kafkashard and
// sqlshard do this already; use it around another one, such as watermill-sql's. It sets only
// metadata: for watermill-kafka, whose partitions follow the record key, use kafkashard.NewWatermillPublisher.
func NewPublisher(pub message.Publisher, key func(*message.Message) (string, error)) message.Publisher {
	return stampingPublisher{pub, key}
}

type stampingPublisher struct {
	message.Publisher
	key func(*message.Message) (string, error)
}

// StampKey lets an outbox know the key when it stores the message.
func (p stampingPublisher) StampKey(topic string, msg *message.Message) error {
	return StampKey(topic, msg, p.key)
}

func (p stampingPublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		if err := p.StampKey(topic, msg); err != nil {
			return err
		}
	}
	return p.Publisher.Publish(topic, messages...)
}
