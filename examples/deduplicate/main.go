// Deduplicate takes each sale from stock once, however often its message comes.
//
//	CREATE TABLE stock (product text PRIMARY KEY, quantity int);
//	INSERT INTO stock VALUES ('apple', 10);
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
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	sub := must(amqp.NewSubscriber(amqp.NewDurableQueueConfig(os.Getenv("AMQP_URL")), logger))
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler)

	// This is all that the module adds to a service.
	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id")))

	router.AddConsumerHandler("stock", "sales", sub, func(msg *message.Message) error {
		ctx := msg.Context()
		tx := middleware.Tx(ctx) // committed after the handler returns nil
		_, err := tx.ExecContext(ctx, "UPDATE stock SET quantity = quantity - 1 WHERE product = $1", string(msg.Payload))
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
