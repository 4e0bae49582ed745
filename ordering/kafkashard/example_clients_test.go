package kafkashard_test

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// All events of an order go to one shard. The example needs Kafka.
func ExampleNewPublisher() {
	config := kafkashard.Config{Brokers: []string{"localhost:9092"}, Key: ordering.FromMetadata("order_id")}
	publisher, err := kafkashard.NewPublisher(config, watermill.NewSlogLogger(nil))
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = publisher.Close() }()

	msg := message.NewMessage(watermill.NewUUID(), []byte(`{"ID": "order-17", "Status": "paid"}`))
	msg.Metadata.Set("event_id", msg.UUID) // Keep it when you resend the event.
	msg.Metadata.Set("version", "2")       // for stale rejection
	msg.Metadata.Set("order_id", "order-17")
	if err := publisher.Publish("orders", msg); err != nil {
		log.Print(err)
	}
}

// The instances of a group share the topic's shards, and each order's events arrive in order. The middlewares make each
// event's write happen once. The example needs Kafka and PostgreSQL.
func ExampleNewSubscriber() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store := must(deduplicator.Open(ctx, db))

	orderID := ordering.FromMetadata("order_id")
	config := kafkashard.Config{Brokers: []string{os.Getenv("KAFKA_BROKER")}, Group: "billing", Shards: 8, Key: orderID}
	subscriber := must(kafkashard.NewSubscriber(config, logger))
	publisher := must(kafkashard.NewPublisher(config, logger)) // for the poison queue
	defer func() { _ = publisher.Close() }()

	router := message.NewDefaultRouter(logger) // It closes the subscriber.
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.billing.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	router.AddConsumerHandler("billing-invoices", "orders", subscriber, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO invoices (order_id) VALUES ($1)", msg.Metadata.Get("order_id"))
		return err
	})
	log.Print(router.Run(ctx))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
