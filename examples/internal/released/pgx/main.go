// This program and its joiningPool were examples/pgx before pgxstore.JoinPool. They stay under test because users have
// copied them. Do not copy them into new code.
//
// Pgx runs on the plugin, and takes sold products from stock with pgx alone: a pgxpool, and code as sqlc generates it for
// pgx/v5. Its store and its handler work unchanged with the plain middlewares.
//
// A sale's payload is its product, which is the entity here. If your sales belong to orders, name the order in the
// payload too, as examples/service does.
//
//	CREATE TABLE stock (product text PRIMARY KEY, quantity int);
//	INSERT INTO stock VALUES ('apple', 10);
package main

import (
	"context"
	"errors"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	config := must(pgxpool.ParseConfig(os.Getenv("POSTGRES_DSN")))
	config.MaxConns = 20 // The default is the number of CPUs, or 4 if that is more.
	pool := must(pgxpool.NewWithConfig(ctx, config))
	sub := must(amqp.NewSubscriber(amqp.NewDurableQueueConfig(os.Getenv("AMQP_URL")), logger))
	router := message.NewDefaultRouter(logger)
	store := must(pgxstore.Open(ctx, pool)) // instead of deduplicator.Open
	router.AddPlugin(plugin.SignalsHandler, middleware.Deduplicate(store, deduplicator.FromMetadata("event_id")))

	queries := New(joiningPool{pool}) // instead of New(pool)
	router.AddConsumerHandler("stock", "sales", sub, func(msg *message.Message) error {
		rows, err := queries.TakeStock(msg.Context(), string(msg.Payload))
		if err == nil && rows == 0 {
			return middleware.Permanent(errors.New("no such product"))
		}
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
