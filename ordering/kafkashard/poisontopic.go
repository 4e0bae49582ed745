package kafkashard

import (
	"context"
	"fmt"
	"sync"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkatopic"
)

// retentionLog checks once for each poison topic how long it keeps dead letters, and remembers how large they may be.
type retentionLog struct {
	topics sync.Map // max.message.bytes by topic, which is 0 if unknown
}

// largest returns the poison topic that allows the largest records. The limit is 0 if none is known.
func (r *retentionLog) largest() (topic string, limit int) {
	for key, value := range r.topics.Range {
		if maxBytes, _ := value.(int); maxBytes > limit {
			topic, limit = fmt.Sprint(key), maxBytes
		}
	}
	return topic, limit
}

// checkSize warns if a topic allows larger records than every poison topic does. It compares with the largest limit,
// because a subscriber does not know which of several poison topics belongs to a topic.
func (r *retentionLog) checkSize(settings kafkatopic.Settings, warn func(string)) {
	if poisonTopic, limit := r.largest(); limit > 0 && settings.MaxMessageBytes() > limit {
		warn(fmt.Sprintf("its max.message.bytes is %d, but that of the poison topic %q is %d, so a large record that "+
			"fails cannot be poisoned, and can stop its partition; raise the poison topic's to this topic's plus 5 kB",
			settings.MaxMessageBytes(), poisonTopic, limit))
	}
}

// check refuses a poison topic that may delete dead letters, and logs the retention of any other.
func (r *retentionLog) check(
	ctx context.Context, creator kafkatopic.Creator, logger watermill.LoggerAdapter, topic string, lacksReplicas bool,
) error {
	if _, isChecked := r.topics.Load(topic); isChecked {
		return nil
	}
	found := creator.InspectPoison(ctx, topic)
	if found.Unread != nil {
		return fmt.Errorf("kafkashard: poison topic %q: %w", topic, found.Unread)
	}
	if found.Refusal != nil {
		return fmt.Errorf("%w: poison topic %q: %w", ordering.ErrInvalidOption, topic, found.Refusal)
	}
	if _, isChecked := r.topics.LoadOrStore(topic, found.Settings.MaxMessageBytes()); isChecked {
		return nil
	}
	if lacksReplicas {
		logger.Error("Delivery or order is at risk", fmt.Errorf("poison topic %q: %w", topic, errOneReplica), nil)
	}
	if found.Warning != nil {
		logger.Error("Delivery or order is at risk", fmt.Errorf("poison topic %q: %w", topic, found.Warning), nil)
	}
	logger.Info("Dead letters expire with the poison topic's retention", watermill.LogFields{
		"topic":                   topic,
		kafkatopic.RetentionMS:    found.Settings[kafkatopic.RetentionMS].Value,
		kafkatopic.RetentionBytes: found.Settings[kafkatopic.RetentionBytes].Value,
	})
	return nil
}
