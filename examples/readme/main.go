// Readme keeps each order's newest status. With the flag -produce, it publishes three events instead.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func serve() error {
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20) // Each running handler needs a connection.
	db.SetMaxIdleConns(20)
	// This stands for your migration. Simultaneous starts can fail here.
	must(db.Exec("CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY, status text)"))

	publisher, subscriber := connect("stock")
	router := newRouter(db, publisher, subscriber)
	router.AddPlugin(plugin.SignalsHandler)
	return errors.Join(router.Run(context.Background()), publisher.Close())
}

func newRouter(db *sql.DB, publisher message.Publisher, subscriber message.Subscriber) *message.Router {
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))

	store := must(deduplicator.Open(context.Background(), db)) // It creates the library's tables.
	orderID, version := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")
	router.AddMiddleware( // in this order
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		watermillmw.Timeout(30*time.Second), // for each attempt
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	status := router.AddConsumerHandler("stock-status", "orders", subscriber, saveStatus)
	// This is safe only because each event carries the order's whole state.
	status.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, version)))

	return router
}

type order struct{ ID, Status string }

func saveStatus(msg *message.Message) error {
	var o order
	if err := json.Unmarshal(msg.Payload, &o); err != nil {
		return middleware.Permanent(err) // No retry can help.
	}
	// This transaction has recorded the event's id. It commits if the handler returns nil.
	tx := middleware.Tx(msg.Context())
	_, err := tx.ExecContext(msg.Context(),
		"INSERT INTO orders (id, status) VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = $2", o.ID, o.Status)
	return err
}

func produce() error {
	event := func(id, version, status string) *message.Message {
		msg := message.NewMessage(watermill.NewUUID(), must(json.Marshal(order{ID: "7", Status: status})))
		msg.Metadata = message.Metadata{"event_id": id, "order_id": "7", "version": version}
		return msg
	}
	publisher, _ := connect("") // A producer needs no consumer group.
	err := publisher.Publish("orders",
		event("e2", "2", "paid"),
		event("e2", "2", "paid"),   // a duplicate
		event("e1", "1", "placed"), // late
	)
	return errors.Join(err, publisher.Close())
}

// connect opens RabbitMQ or Kafka, whichever BROKER_URL names.
func connect(group string) (*broker.Publisher, *broker.Subscriber) {
	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), broker.Config{
		Group: group,
		// All events of one order go to the same queue or Kafka partition.
		Key: ordering.FromMetadata("order_id"),
		// Added partitions would move orders, so the publisher refuses any other number.
		Shards: 8,
		// Open creates these topics, and keeps their messages for the listed consumer groups.
		Topics: map[string][]string{"orders": {"stock"}},
	}, watermill.NewSlogLogger(nil))
	return must(publisher, err), subscriber
}

func main() {
	isProducer := flag.Bool("produce", false, "publish three events, and exit")
	flag.Parse()
	run := serve
	if *isProducer {
		run = produce
	}
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
