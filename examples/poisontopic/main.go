// Poisontopic leaves failures to Watermill's own Retry and PoisonQueue. What a failed attempt
// wrote is rolled back.
//
//	CREATE TABLE stock (product text PRIMARY KEY, quantity int CHECK (quantity >= 0));
//	INSERT INTO stock VALUES ('apple', 10);
package main

import (
	"context"
	"log"
	"log/slog"
	"os"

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
	poisonQueue := must(watermillmw.PoisonQueueWithFilter(poisonLog{pub}, "sales.poison", middleware.IsPoison))
	router.AddMiddleware(poisonQueue, watermillmw.Retry{MaxRetries: 3}.Middleware)

	router.AddConsumerHandler("stock", "sales", sub, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).Exec("UPDATE stock SET quantity = quantity - 1 WHERE product = $1", string(msg.Payload))
		return err
	})
	if err := sub.SubscribeInitialize("sales.poison"); err != nil { // RabbitMQ drops what is sent to a missing queue
		log.Fatal(err)
	}
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

// poisonLog logs each message that has reached the poison queue. Watermill's PoisonQueue logs nothing.
type poisonLog struct{ message.Publisher }

func (p poisonLog) Publish(topic string, messages ...*message.Message) error {
	if err := p.Publisher.Publish(topic, messages...); err != nil {
		return err
	}
	for _, msg := range messages {
		slog.Error("Message poisoned", "uuid", msg.UUID, "key", msg.Metadata["event_id"])
	}
	return nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
