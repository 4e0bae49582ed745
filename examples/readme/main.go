// Readme is the README's service, which keeps each order's newest status. With the flag -produce, it publishes one event
// instead. BROKER_URL chooses RabbitMQ or Kafka, and POSTGRES_DSN names a database with this table:
//
//	CREATE TABLE orders (id text PRIMARY KEY, status text);
package main

import (
	"context"
	"errors"
	"flag"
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
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func main() {
	isProducer := flag.Bool("produce", false, "publish one event, and exit")
	flag.Parse()
	run := serve
	if *isProducer {
		run = produce
	}
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func connect(group string) (message.Publisher, message.Subscriber) {
	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), broker.Config{
		Group:  group,
		Key:    ordering.FromMetadata("order_id"),        // the partition key: the entity
		Topics: map[string][]string{"orders": {"stock"}}, // consumer groups; producers list them too
	}, watermill.NewSlogLogger(nil))
	return must(publisher, err), subscriber
}

func serve() error {
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20) // on SQLite, 1
	db.SetMaxIdleConns(20)
	publisher, subscriber := connect("stock")
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	router.AddPlugin(plugin.SignalsHandler)

	store := must(deduplicator.Open(context.Background(), db))
	orderID, version := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")
	router.AddMiddleware( // In this order. They log to slog.Default().
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	status := router.AddConsumerHandler("stock-status", "orders", subscriber, func(msg *message.Message) error {
		tx := middleware.Tx(msg.Context()) // committed after the handler returns nil
		_, err := tx.ExecContext(msg.Context(),
			"INSERT INTO orders (id, status) VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = $2",
			msg.Metadata.Get("order_id"), string(msg.Payload))
		return err
	})
	status.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, version))) // only for events with the whole state
	return errors.Join(router.Run(context.Background()), publisher.Close())
}

func produce() error {
	publisher, _ := connect("") // without a consumer group
	event := message.NewMessage(watermill.NewUUID(), []byte("paid"))
	event.Metadata = message.Metadata{"event_id": "e2", "order_id": "7", "version": "2"}
	return errors.Join(publisher.Publish("orders", event), publisher.Close())
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
