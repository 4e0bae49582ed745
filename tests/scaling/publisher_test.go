package scaling_test

import (
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"
)

// twoClients is the publisher that docs/operations/resharding.md links to.
type twoClients struct {
	first, second message.Publisher // with the old and the new Shards
	from, to      string            // The second client publishes the messages of topic from, as topic to.
	both          bool              // The first client publishes them too.
}

func (p twoClients) Publish(topic string, messages ...*message.Message) error {
	if topic != p.from {
		return p.first.Publish(topic, messages...)
	}
	if p.both {
		if err := p.first.Publish(topic, messages...); err != nil {
			// After a PublishError, the caller would repeat only the messages that the old topic lacks.
			return errors.New(err.Error())
		}
	}
	return p.second.Publish(p.to, messages...)
}

func (p twoClients) Close() error { return errors.Join(p.first.Close(), p.second.Close()) }
