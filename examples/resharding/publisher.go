// Package resharding has the publisher that a change of a topic's shards needs on Kafka and SQL. Copy it, and follow the
// steps in docs/operations/resharding.md. The suite tests/drivers/scaling runs it.
package resharding

import (
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"
)

// TwoClients publishes one topic through the client with the new shards, and all others through the old client.
type TwoClients struct {
	First, Second message.Publisher // with the old and the new Shards
	From, To      string            // The second client publishes the messages of topic From, as topic To.
	Both          bool              // The first client publishes them too.
}

// Publish gives the messages to the client that has their topic, or to both clients.
func (p TwoClients) Publish(topic string, messages ...*message.Message) error {
	if topic != p.From {
		return p.First.Publish(topic, messages...)
	}
	if p.Both {
		if err := p.First.Publish(topic, messages...); err != nil {
			// After a PublishError, the caller would repeat only the messages that the old topic lacks.
			return errors.New(err.Error())
		}
	}
	return p.Second.Publish(p.To, messages...)
}

// Close closes both clients' publishers.
func (p TwoClients) Close() error { return errors.Join(p.First.Close(), p.Second.Close()) }
