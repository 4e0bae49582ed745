// Poisontopic has the plugin send failed messages to a poison queue instead of holding them. What a failed attempt
// wrote is rolled back.
//
// A sale's payload is its product, which is the entity here. If your sales belong to orders, name the order in the
// payload too, as examples/service does.
//
//	CREATE TABLE stock (product text PRIMARY KEY, quantity int CHECK (quantity >= 0));
//	INSERT INTO stock VALUES ('apple', 10);
package main

import (
	"context"
	"database/sql"
	"errors"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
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
	config := amqp.NewDurableQueueConfig(os.Getenv("AMQP_URL"))
	config.Publish.ConfirmDelivery = true // a message is sent when RabbitMQ has it
	pub, sub := must(amqp.NewPublisher(config, logger)), must(amqp.NewSubscriber(config, logger))
	router := message.NewDefaultRouter(logger)
	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(plugin.SignalsHandler, middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.ReturnErrors()))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, pub, sub, "sales.stock.poison")),
		watermillmw.Timeout(30*time.Second),
	)

	router.AddConsumerHandler("stock", "sales", sub, func(msg *message.Message) error {
		const take = "UPDATE stock SET quantity = quantity - 1 WHERE product = $1 RETURNING quantity"
		err := middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), take, string(msg.Payload)).Scan(new(int))
		if errors.Is(err, sql.ErrNoRows) {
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
