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
// NewStaleRejection to each handler whose events carry the whole state.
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
