package halffailure_test

import (
	"context"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	routermiddleware "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// plainChain is the README's set-up, or that of Watermill's Retry. Poisoned messages go to the end of the
// topic, so no operator is needed.
func (in *instance) plainChain(
	publisher message.Publisher, subscriber message.Subscriber, logger watermill.LoggerAdapter,
	users []message.HandlerMiddleware,
) []message.HandlerMiddleware {
	s := in.service
	options := []middleware.DeduplicationOption{middleware.Logger(logger)}
	if s.has(returnedOutputs) {
		options = append(options, middleware.Outbox(in.outbox))
	}
	deduplication := testdb.Must(middleware.NewDeduplication(in.store, app.Key, options...))(s.t)
	if s.has(readme) {
		failureHandling := testdb.Must(middleware.NewFailureHandling(in.store, publisher, subscriber, s.poisonTopic(),
			middleware.Retry(middleware.RetryPolicy{MaxAttempts: 2}), middleware.Logger(logger)))(s.t)
		partitioning := testdb.Must(middleware.NewPartitioning(app.Entity,
			middleware.Concurrency(workers), middleware.Logger(logger)))(s.t)
		return slices.Concat(
			[]message.HandlerMiddleware{failureHandling, in.noteFailure},
			users,
			[]message.HandlerMiddleware{partitioning, deduplication})
	}
	retry := routermiddleware.Retry{MaxRetries: 1, InitialInterval: 100 * time.Millisecond, ResetContextOnRetry: true}
	return slices.Concat(
		[]message.HandlerMiddleware{
			in.noteFailure,
			testdb.Must(routermiddleware.PoisonQueueWithFilter(publisher, s.topic, middleware.IsPoison))(s.t),
			retry.Middleware,
		},
		users,
		[]message.HandlerMiddleware{
			testdb.Must(middleware.NewPartitioning(app.Entity))(s.t),
			deduplication,
		})
}

// noteFailure counts errors, and records the messages that the poison queue has taken.
func (in *instance) noteFailure(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		outputs, err := next(msg)
		if err != nil {
			in.failures.Add(1)
		} else if msg.Metadata.Get(routermiddleware.PoisonedHandlerKey) != "" {
			in.service.notePoisoned(msg.Metadata.Get("event_id"))
		}
		return outputs, err
	}
}

func (s *service) poisonTopic() string { return s.topic + "-poison" }

// requeueDeadLetters moves each message of the poison topic back unchanged.
func (s *service) requeueDeadLetters(broker brokers.Broker) {
	s.createTopic(broker, s.poisonTopic())
	s.t.Cleanup(func() { broker.Drop(s.t, s.poisonTopic(), s.topic) }) // NewFailureHandling creates these queues.
	s.read(broker, s.poisonTopic(), func(msg *message.Message) {
		s.notePoisoned(msg.Metadata.Get("event_id"))
		assert.NoError(s.t, s.producer.Publish(s.topic, msg.Copy()))
	})
}

// requireParallelEntities sends events until the README's set-up has run several of a shard at once.
func (s *service) requireParallelEntities() {
	s.t.Helper()
	if !s.has(readme) {
		return
	}
	var overlap app.Overlap
	watch := func(context.Context) { overlap.Watch(brokers.Shards) }
	s.leader.afterWrite.Store(&watch)
	s.follower.afterWrite.Store(&watch)
	s.sendUntil("entities of a shard in parallel", eventsInWave, overlap.IsSeen)
	s.leader.afterWrite.Store(nil)
	s.follower.afterWrite.Store(nil)
}
