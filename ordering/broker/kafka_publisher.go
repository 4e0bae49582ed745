package broker

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const (
	defaultPublishTimeout = 30 * time.Second

	// The brokers of a cluster learn of a new topic one by one, so the first "unknown topic" is not final.
	topicLookups     = 5
	topicLookupPause = 100 * time.Millisecond
)

// topicFinder looks Kafka topics up without creating them.
type topicFinder interface {
	// exists is false only for an unknown topic. Any other error code, such as a missing permission, is left for the
	// publisher to report.
	exists(ctx context.Context, topic string) (bool, error)
	close()
}

// kafkaPublisher refuses a topic that does not exist, as RabbitMQ does. On its own, kafkashard would create it.
type kafkaPublisher struct {
	shardPublisher

	topics   topicFinder
	timeout  time.Duration
	existing sync.Map // the set of topics that were found
	closed   atomic.Bool
}

func (p *kafkaPublisher) Publish(topic string, messages ...*message.Message) error {
	err := p.requireTopic(context.WithoutCancel(messages[0].Context()), topic)
	if p.closed.Load() {
		return ordering.ErrClosed
	}
	if err != nil {
		failed := &ordering.PublishError{Topic: topic, Err: err}
		for _, msg := range messages {
			failed.Unsent = append(failed.Unsent, msg.UUID)
		}
		return failed
	}
	err = p.shardPublisher.Publish(topic, messages...)
	if err != nil {
		p.existing.Delete(topic) // The topic may have been deleted.
	}
	return err
}

func (p *kafkaPublisher) requireTopic(ctx context.Context, topic string) error {
	_, found := p.existing.Load(topic)
	if found {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	for range topicLookups {
		exists, err := p.topics.exists(ctx, topic)
		if err != nil {
			return fmt.Errorf("look up the topic: %w", err)
		}
		if exists {
			p.existing.Store(topic, struct{}{})
			return nil
		}
		select {
		case <-time.After(topicLookupPause):
		case <-ctx.Done():
			return ErrUnknownTopic
		}
	}
	return ErrUnknownTopic
}

func (p *kafkaPublisher) Close() error {
	if !p.closed.Swap(true) {
		p.topics.close()
	}
	return p.shardPublisher.Close()
}
