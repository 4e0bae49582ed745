// Batch takes up to 500 sales from stock with one statement, each exactly once.
//
//	CREATE TABLE stock (product text PRIMARY KEY, quantity integer CHECK (quantity >= 0));
//	INSERT INTO stock VALUES ('apple', 10);
package main

import (
	"context"
	"errors"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	sub := must(amqpshard.NewSubscriber(amqpshard.Config{URLs: []string{os.Getenv("AMQP_URL")}, Group: "shop"}, logger))
	router := message.NewDefaultRouter(logger)

	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(plugin.SignalsHandler,
		middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.Groups(500)))
	router.AddConsumerHandler("stock", "sales", sub, middleware.Batch(sell))
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

// sell takes a batch of sales from stock. Each payload is a product.
func sell(ctx context.Context, sales []*message.Message) error {
	products := make([]string, len(sales))
	for i, sale := range sales {
		if len(sale.Payload) == 0 {
			return middleware.FailMessage(sale, middleware.Permanent(errors.New("the sale names no product")))
		}
		products[i] = string(sale.Payload)
	}
	// A statement updates a row only once, so the sales of one product are added up first.
	_, err := middleware.Tx(ctx).ExecContext(ctx, `
		UPDATE stock SET quantity = quantity - sold.count
		FROM (SELECT product, count(*) FROM unnest($1::text[]) AS product GROUP BY product) AS sold
		WHERE stock.product = sold.product`, products)
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
