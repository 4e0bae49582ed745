// Pgx is a shop on a pgxpool and sqlc, with the README's middlewares. Its HTTP requests and its message handler share the
// queries, a transaction helper and a bus.
//
// BROKER_URL chooses RabbitMQ or Kafka, and POSTGRES_DSN names a database with the tables of schema.sql.
//
//	curl -X POST 'localhost:8080/orders/7?product=apple'
//	curl localhost:8080/orders/7
//
// After a change to queries.sql, run "sqlc generate" in this folder.
package main

import (
	"context"
	"errors"
	"flag"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/pgx/sqlc"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

var (
	address = flag.String("address", "127.0.0.1:8080", "where to serve HTTP")

	orderID = deduplicator.FromJSON("OrderID")
	eventID = deduplicator.FromJSON("EventID")
)

func main() {
	flag.Parse()
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)

	config := must(pgxpool.ParseConfig(os.Getenv("POSTGRES_DSN")))
	config.MaxConns = 20 // or pool_max_conns=20 in the DSN
	pool := must(pgxpool.NewWithConfig(ctx, config))
	defer pool.Close()

	store := must(pgxstore.Open(ctx, pool))
	db := pgxstore.JoinPool(pool)
	queries := sqlc.New(db) // instead of sqlc.New(pool)

	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), broker.Config{
		Group:  "stock",
		Key:    orderID,
		Topics: map[string][]string{"OrderPlaced": {"stock"}, "OrderDecided": {"mail"}, "OrderViewed": {"analytics"}},
	}, logger)
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, eventID)),
	)

	outbox := deduplicator.NewOutbox(store, publisher)
	router.AddPlugin(outbox.Plugin)
	bus := must(cqrs.NewEventBusWithConfig(outbox.SharedPublisher(), busConfig)) // instead of the broker's publisher

	s := shop{db: db, queries: queries, bus: bus}
	router.AddConsumerHandler("stock-reservations", "OrderPlaced", subscriber, s.reserve)
	http.HandleFunc("POST /orders/{id}", s.placeOrder)
	http.HandleFunc("GET /orders/{id}", s.viewOrder)
	go func() { log.Fatal(http.ListenAndServe(*address, nil)) }()

	if err := errors.Join(router.Run(ctx), publisher.Close()); err != nil {
		log.Fatal(err)
	}
}

// busConfig gives each type of event a topic of its name.
var busConfig = cqrs.EventBusConfig{
	Marshaler:            cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
	GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) { return p.EventName, nil },
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
