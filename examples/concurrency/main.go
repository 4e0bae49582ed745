// Concurrency needs the plugin. It runs a handler that waits for many orders in parallel. With the plain middlewares,
// give Concurrency to NewPartitioning instead, as examples/readme does.
//
//	CREATE TABLE history (number serial PRIMARY KEY, order_id text, event text);
package main

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(40) // One for each worker, and some for background work.
	db.SetMaxIdleConns(40) // With the default of 2, a busy service keeps reconnecting.
	config := amqpshard.Config{URLs: []string{os.Getenv("AMQP_URL")}, Group: "shop", HandlerTimeout: 30 * time.Second}
	sub := must(amqpshard.NewSubscriber(config, logger))
	router := message.NewDefaultRouter(logger)

	// Up to 32 orders run at a time, even on one shard. The events of each order stay in order.
	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(plugin.SignalsHandler, middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"),
		middleware.KeepOrder(ordering.FromMetadata("order_id")), middleware.Concurrency(32)))

	router.AddConsumerHandler("history", "orders", sub, func(msg *message.Message) error {
		time.Sleep(10 * time.Millisecond) // Stands for a lookup in another service.
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO history (order_id, event) VALUES ($1, $2)", msg.Metadata.Get("order_id"), string(msg.Payload))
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
