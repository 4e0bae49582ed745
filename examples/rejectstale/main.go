// Rejectstale keeps the newest status of each order, although events come late and twice.
//
//	CREATE TABLE orders (id text PRIMARY KEY, status text);
package main

import (
	"context"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	sub := must(amqp.NewSubscriber(amqp.NewDurableQueueConfig(os.Getenv("AMQP_URL")), logger))
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler)

	// An event has an order and its version: 1, 2, 3, … It must carry the whole state, since
	// what comes late is dropped.
	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"),
		middleware.RejectStale(ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version"))))

	router.AddConsumerHandler("status", "orders", sub, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).Exec(`INSERT INTO orders (id, status) VALUES ($1, $2)
			ON CONFLICT (id) DO UPDATE SET status = excluded.status`, msg.Metadata.Get("order_id"), string(msg.Payload))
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
