// Batch needs the plugin. It takes up to 500 sales from stock with one statement, each exactly once.
//
// A sale's payload is its product, which is the entity here. If your sales belong to orders, name the order in the
// payload too, as examples/service does.
//
//	CREATE TABLE stock (product text PRIMARY KEY, quantity integer CHECK (quantity >= 0));
//	INSERT INTO stock VALUES ('apple', 10);
package main

import (
	"context"
	"errors"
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
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	config := amqpshard.Config{URLs: []string{os.Getenv("AMQP_URL")}, Group: "shop", HandlerTimeout: 30 * time.Second}
	sub := must(amqpshard.NewSubscriber(config, logger))
	router := message.NewDefaultRouter(logger)

	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(plugin.SignalsHandler,
		middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.AnyOrder(), middleware.Groups(500)))
	router.AddConsumerHandler("stock", "sales", sub, middleware.Batch(sell))
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

// sell takes a batch of sales from stock. Each payload is a product.
func sell(ctx context.Context, sales []*message.Message) error {
	products := make([]string, len(sales))
	for i, sale := range sales {
		products[i] = string(sale.Payload)
	}
	var unknown *int // the index of the first sale that has changed no row
	// A statement updates a row only once, so the sales of one product are added up first.
	err := middleware.Tx(ctx).QueryRowContext(ctx, `WITH taken AS (
		UPDATE stock SET quantity = quantity - sold.count
		FROM (SELECT product, count(*) FROM unnest($1::text[]) AS product GROUP BY product) AS sold
		WHERE stock.product = sold.product RETURNING stock.product
	) SELECT min(n) - 1 FROM unnest($1::text[]) WITH ORDINALITY AS sale (product, n)
	WHERE product NOT IN (SELECT product FROM taken)`, products).Scan(&unknown)
	if unknown != nil {
		return middleware.FailMessage(sales[*unknown], middleware.Permanent(errors.New("no such product")))
	}
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
