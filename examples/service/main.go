// Service is a whole service on the plain middlewares. One handler keeps each order's latest status. The other takes
// each sale from the stock, and publishes a parcel. BROKER_URL chooses RabbitMQ or Kafka, and POSTGRES_DSN names a
// database, as in postgres://localhost/shop?connect_timeout=10&lock_timeout=5s, with these tables:
//
//	CREATE TABLE orders (id text PRIMARY KEY, status text);
//	CREATE TABLE stock (product text PRIMARY KEY, quantity int CHECK (quantity >= 0));
//	INSERT INTO stock VALUES ('apple', 10);
//
// Each event has the metadata event_id and order_id, and a status also has version. Its payload is JSON, such as
// {"OrderID":"7","Product":"apple"} or {"OrderID":"7","Status":"paid"}. A message that keeps failing goes
// to the topic shop.warehouse.poison: see docs/operations/poison-queue.md.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"log"
	"net/http"
	"os"
	"time"
	"uuid"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

var (
	prefix  = flag.String("prefix", "shop", "what the names of topics and consumer groups begin with")
	address = flag.String("address", "127.0.0.1:2112", "where /metrics, /readyz and /livez are served")

	eventID = deduplicator.FromMetadata("event_id")
	orderID = ordering.FromMetadata("order_id")
	version = ordering.VersionFromMetadata("version")
)

func main() {
	flag.Parse()
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)

	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store := must(deduplicator.Open(ctx, db, deduplicator.Retention(30*24*time.Hour)))

	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), broker.Config{
		Group:  *prefix + "-warehouse",
		Key:    orderID,
		Topics: map[string][]string{*prefix + ".parcels": {*prefix + "-shipping"}},
	}, logger)
	if err != nil {
		log.Fatal(err)
	}
	outbox := deduplicator.NewOutbox(store, publisher)

	metrics := telemetry.Report(metric.NewMeterProvider(metric.WithReader(must(prometheus.New()))), nil)
	http.Handle("/metrics", promhttp.Handler())
	http.HandleFunc("/livez", func(http.ResponseWriter, *http.Request) {}) // A restart would not end an outage.
	http.HandleFunc("/readyz", func(w http.ResponseWriter, r *http.Request) {
		if err := subscriber.Ready(r.Context()); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	go func() { log.Fatal(http.ListenAndServe(*address, nil)) }()

	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler, outbox.Plugin, middleware.DeleteOldKeys(store))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, *prefix+".warehouse.poison", metrics)),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, eventID, middleware.Outbox(outbox), metrics)),
	)
	// Event ids are recorded per handler name, so no other service on these tables may use the same names.
	router.AddHandler("warehouse-stock", *prefix+".sales", subscriber, *prefix+".parcels", publisher, sell)
	statuses := router.AddConsumerHandler("warehouse-statuses", *prefix+".statuses", subscriber, saveStatus)
	// A status replaces the one before it, so a late one can be dropped. A late sale must still count.
	statuses.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, version)))

	// After SIGTERM, Run waits for the running handlers, and closes the publisher and the subscriber.
	if err := errors.Join(router.Run(ctx), db.Close()); err != nil {
		log.Fatal(err)
	}
}

// event is a payload.
type event struct{ OrderID, Status, Product string }

func decode(msg *message.Message) (event, error) {
	var e event
	err := json.Unmarshal(msg.Payload, &e)
	if err == nil && e.OrderID != msg.Metadata.Get("order_id") {
		err = errors.New("the payload's OrderID must equal the metadata order_id")
	}
	return e, middleware.Permanent(err) // No retry can help. Permanent(nil) is nil.
}

func saveStatus(msg *message.Message) error {
	e, err := decode(msg)
	if err != nil {
		return err
	}
	ctx := msg.Context()
	_, err = middleware.Tx(ctx).ExecContext(ctx,
		"INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = excluded.status", e.OrderID, e.Status)
	return err
}

func sell(msg *message.Message) ([]*message.Message, error) {
	e, err := decode(msg)
	if err != nil {
		return nil, err
	}
	ctx := msg.Context()
	err = middleware.Tx(ctx).QueryRowContext(ctx,
		"UPDATE stock SET quantity = quantity - 1 WHERE product = $1 RETURNING quantity", e.Product).Scan(new(int))
	if errors.Is(err, sql.ErrNoRows) {
		return nil, middleware.Permanent(errors.New("no such product")) // to the poison queue, without retries
	}
	if err != nil {
		return nil, err
	}
	parcel := message.NewMessage(uuid.NewV7().String(), msg.Payload)
	parcel.Metadata.Set("event_id", parcel.UUID)
	parcel.Metadata.Set("order_id", e.OrderID)
	return []*message.Message{parcel}, nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
