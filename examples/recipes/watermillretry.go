package recipes

import (
	"errors"
	"log/slog"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// addRetryAndPoisonQueue leaves the failures of the plain middlewares to Watermill's own middlewares. Afterwards, add
// NewStaleRejection to each handler whose events carry the whole state. When you adapt it:
//   - If your subscriber lacks SubscribeInitialize, create the poison queue by hand. With this library's publishers, the
//     shard waits while that queue is missing.
//   - Keep a Retry with backoff, or an outage becomes a tight loop of redeliveries. This Retry blocks a failing message's
//     shard for about 18 s. Keep ResetContextOnRetry, or a shutdown does not cancel a message's retries.
//   - Put Timeout after Retry, so that each attempt has its own deadline. Put CircuitBreaker and middlewares that validate
//     messages between the two.
//   - Alert on the line of [poisonLog]. The alert AttemptsFail misses failures in a middleware before the deduplication.
//
// After an error that is not its own fault, a message is nacked, and the broker redelivers it. These limits can lose a
// message, or poison a healthy one:
//   - Retry also counts the attempts that fail during an outage, so one failure after the outage can poison a message.
//   - On Watermill's own subscribers, cancelling Run's context with a cause, as errgroup does, poisons any message in Retry's
//     backoff. Stop the router with router.Close or signal.NotifyContext instead.
//   - RabbitMQ drops a message at its queue's delivery limit. With this library's subscribers, the nacks of an outage do not
//     count towards that limit. A nack does count if the message fails before this library's middlewares and another
//     library's publisher cannot publish its dead letter, or if it times out outside the transaction while the database is
//     up. If your own retry loop retries a message until a circuit breaker opens, every third such nack counts.
//
// These limits can keep a bad message from reaching the poison queue:
//   - Without a poison queue or a dead-letter queue, a message with a permanent error is redelivered for ever, or until
//     RabbitMQ drops it.
//   - Many other libraries' publishers refuse a dead letter whose context Timeout has cancelled. This library replaces that
//     context, except in two cases: the timeout passes during your own retry loop, or a middleware between Timeout and this
//     library's middlewares fails or copies the message.
//
// Other differences from NewFailureHandling:
//   - NewPartitioning's option Concurrency has no effect, and the delays of RetryAfter and RestHandler are ignored.
//   - The library sometimes wraps a handler's error, so compare errors with errors.Is, not ==.
//   - A middleware that decodes the payload in place must delete the metadata field amqpshard.ContentEncodingMetadata.
//     Otherwise it decodes a requeued dead letter a second time.
//   - A message from Watermill's Requeuer keeps its *_poisoned metadata. If a handler passes a copy straight to this
//     library's RabbitMQ publisher, the copy counts as a dead letter, so Publish fails unless a queue receives it.
//   - In a handler of a retry topic, where PoisonQueue puts messages for another try, delete the four *_poisoned fields from
//     each msg.Copy() that you publish. Otherwise the copy can get the original's AMQP type, content encoding and partition
//     key, like a dead letter.
func addRetryAndPoisonQueue(
	router *message.Router, store *deduplicator.Store, publisher message.Publisher, subscriber message.SubscribeInitializer,
) error {
	// watermillmw is github.com/ThreeDotsLabs/watermill/message/router/middleware.
	key := deduplicator.FromMetadata("event_id")
	order := ordering.FromMetadata("order_id")

	createQueue := subscriber.SubscribeInitialize
	if ours, ok := subscriber.(interface{ InitializePoisonTopic(topic string) error }); ok {
		createQueue = ours.InitializePoisonTopic // On Kafka, its topic keeps dead letters without a time limit.
	}
	err1 := createQueue("orders.stock.poison")
	poisonQueue, err2 := watermillmw.PoisonQueueWithFilter(poisonLog{publisher}, "orders.stock.poison", middleware.IsPoison)
	deduplication, err3 := middleware.NewDeduplication(store, key)
	partitioning, err4 := middleware.NewPartitioning(order)
	if err := errors.Join(err1, err2, err3, err4); err != nil {
		return err
	}
	retry := watermillmw.Retry{
		MaxRetries: 5, InitialInterval: 100 * time.Millisecond, MaxInterval: 5 * time.Second, Multiplier: 3,
		ResetContextOnRetry: true, // Timeout leaves a cancelled context behind
		ShouldRetry:         func(p watermillmw.RetryParams) bool { return !middleware.IsPermanent(p.Err) },
	}
	router.AddMiddleware(poisonQueue, retry.Middleware, watermillmw.Timeout(30*time.Second))
	router.AddMiddleware(partitioning, deduplication) // last
	return nil
}

// poisonLog logs each message that has reached the poison queue. Watermill's PoisonQueue logs nothing.
type poisonLog struct{ message.Publisher }

func (p poisonLog) Publish(topic string, messages ...*message.Message) error {
	if err := p.Publisher.Publish(topic, messages...); err != nil {
		return err
	}
	for _, msg := range messages {
		slog.Error("Message poisoned", "uuid", msg.UUID, "key", msg.Metadata["event_id"], "entity", msg.Metadata["order_id"])
	}
	return nil
}
