package amqpshard

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/quiet"
)

// declaredTopics are those of one subscriber. A topic that it has initialized and does not read, as is usual for a poison
// topic, has no session. So the sessions of the other topics check it.
type declaredTopics struct {
	warned quiet.Once

	mu     sync.Mutex
	topics map[string]declaredTopic
}

type declaredTopic struct {
	name             string
	queues           []string
	isRead, isPoison bool
}

func (d *declaredTopics) add(topic declaredTopic) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.topics == nil {
		d.topics = map[string]declaredTopic{}
	}
	known := d.topics[topic.name]
	topic.isRead, topic.isPoison = topic.isRead || known.isRead, topic.isPoison || known.isPoison
	d.topics[topic.name] = topic
}

func (d *declaredTopics) all() []declaredTopic {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Collect(maps.Values(d.topics))
}

// checkUnreadPolicies warns of policies that delete the messages of unread topics. It returns false if the management
// API does not show all of their queues yet. The check of the session's own queues reports any other error.
func (s *session) checkUnreadPolicies(ctx context.Context) (isComplete bool) {
	isComplete = true
	for _, topic := range s.declared.all() {
		if topic.isRead {
			continue
		}
		policies, err := fetchPolicies(ctx, s.config, topic.queues)
		isComplete = isComplete && !errors.Is(err, errNoPolicies)
		for _, p := range policies {
			for _, loss := range p.losses("while nobody reads them") {
				text := fmt.Sprintf("RabbitMQ topic %q: %s", topic.name, policyWarning(loss))
				if s.declared.warned.First(text) {
					s.Warn(text)
				}
			}
		}
	}
	return isComplete
}

// checkSharedQueue warns if the poison topic is bound to the queue that the session reads. Other topics may share a queue
// on purpose, so one that is not known as the poison topic counts only once a dead letter has come back.
func (s *session) checkSharedQueue(hasDeadLetter bool) {
	for _, topic := range s.declared.all() {
		isSuspect := topic.isPoison || hasDeadLetter && !topic.isRead
		if isSuspect && topic.name != s.topic && slices.Equal(topic.queues, s.source.queues()) {
			s.warn(fmt.Sprintf("topic %q is bound to the same queue, so a message that is poisoned there returns to its handler; "+
				"let config.Queue.GenerateName return another name for the poison topic, and delete the old binding", topic.name))
		}
	}
}

// checkReturned looks for a dead letter that has come back to its topic unchanged, and takes its mark.
func (s *session) checkReturned(msg *message.Message) {
	if msg.Metadata[envelope.PoisonedTopic] != s.topic {
		return
	}
	delete(msg.Metadata, envelope.Failed)
	if !envelope.HasPassedRequeuer(msg.Metadata) {
		s.checkSharedQueue(true)
	}
}
