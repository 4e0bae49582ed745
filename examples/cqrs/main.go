// Cqrs handles events of Watermill's cqrs component once.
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
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type Sold struct{ EventID, Product string }

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	router := message.NewDefaultRouter(logger)
	store := must(deduplicator.Open(ctx, db))
	router.AddPlugin(plugin.SignalsHandler, middleware.Deduplicate(store, deduplicator.FromJSON("EventID")))

	events := must(cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(p cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) { return p.EventName, nil },
		SubscriberConstructor: func(p cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			queue := amqp.GenerateQueueNameTopicNameWithSuffix(p.HandlerName)
			return amqp.NewSubscriber(amqp.NewDurablePubSubConfig(os.Getenv("AMQP_URL"), queue), logger)
		},
		Marshaler: cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
	}))
	must(events.AddHandler(cqrs.NewEventHandler("stock", func(ctx context.Context, event *Sold) error {
		_, err := middleware.Tx(ctx).Exec("UPDATE stock SET quantity = quantity - 1 WHERE product = $1", event.Product)
		return err
	})))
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
