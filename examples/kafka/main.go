// Kafka writes the history of each order: every event once, and in order.
//
//	CREATE TABLE history (number serial PRIMARY KEY, order_id text, event text);
package main

import (
	"context"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	sub := must(kafkashard.NewSubscriber(kafkashard.Config{Brokers: []string{os.Getenv("KAFKA_BROKER")}, Group: "shop"}, logger))
	router := message.NewDefaultRouter(logger)

	// When an event fails, later ones of its order wait behind it, and other orders go on.
	// Publish with kafkashard.NewPublisher, and ordering.FromMetadata("order_id") as its Key.
	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(plugin.SignalsHandler, middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"),
		middleware.KeepOrder(ordering.FromMetadata("order_id"))))

	router.AddConsumerHandler("history", "orders", sub, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).Exec("INSERT INTO history (order_id, event) VALUES ($1, $2)",
			msg.Metadata.Get("order_id"), string(msg.Payload))
		return err
	})
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
