// Cqrs is a service on Watermill's cqrs component and the plain middlewares. The topic shop.events has several types of
// event, with their ids in the payload. One handler keeps each order's latest status, and the other takes each sale from
// the stock. BROKER_URL chooses RabbitMQ or Kafka, and POSTGRES_DSN names a database with these tables:
//
//	CREATE TABLE orders (id text PRIMARY KEY, status text);
//	CREATE TABLE stock (product text PRIMARY KEY, quantity int CHECK (quantity >= 0));
//	INSERT INTO stock VALUES ('apple', 10);
//
// Each handler has its own consumer group, and both share a poison queue. Once the cause of a failure is fixed, this
// command requeues the dead letters of both. On Kafka, add --all-groups: see docs/operations/poison-queue.md.
//
//	poisoned requeue --all --topic shop.warehouse.poison --group shop-warehouse-stock --also-group shop-warehouse-status
//
// For an outbox, retention and metrics, see examples/service.
package main

import (
	"context"
	"database/sql"
	"errors"
	"flag"
	"log"
	"net/http"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// StatusChanged carries the order's whole state, so a late one can be dropped.
type StatusChanged struct {
	EventID, OrderID, Status string
	Version                  int64
}

// ProductSold is a change, which must count even if it is late.
type ProductSold struct{ EventID, OrderID, Product string }

// Event ids are recorded per handler name, so no other service on these tables may use the same names.
const (
	stockHandler  = "warehouse-stock"
	statusHandler = "warehouse-status"
)

var (
	prefix  = flag.String("prefix", "shop", "what the names of topics and consumer groups begin with")
	address = flag.String("address", "127.0.0.1:8080", "where to serve the readiness probe /readyz")

	marshaler = cqrs.JSONMarshaler{GenerateName: cqrs.StructName}
	eventID   = deduplicator.FromJSON("EventID") // A bus gives a resent event a new UUID.
	orderID   = deduplicator.FromJSON("OrderID")
	version   = ordering.VersionFromJSON("Version")
)

func main() {
	flag.Parse()
	ctx, logger, url := context.Background(), watermill.NewSlogLogger(nil), os.Getenv("BROKER_URL")

	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	store := must(deduplicator.Open(ctx, db))
	publisher, _, err := broker.Open(url, broker.Config{Key: orderID}, logger)
	if err != nil {
		log.Fatal(err)
	}

	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler)
	subscribers, eventTypes := map[string]*broker.Subscriber{}, map[string]string{} // by handler name
	events := must(cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return *prefix + ".events", nil
		},
		SubscriberConstructor: func(p cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			unusedPublisher, subscriber, err := broker.Open(url, broker.Config{Group: *prefix + "-" + p.HandlerName}, logger)
			if err != nil {
				return nil, err
			}
			subscribers[p.HandlerName], eventTypes[p.HandlerName] = subscriber, p.EventName
			return subscriber, unusedPublisher.Close()
		},
	}))
	must(events.AddHandler(cqrs.NewEventHandler(stockHandler, sell)))
	status := must(events.AddHandler(cqrs.NewEventHandler(statusHandler, saveStatus)))

	router.AddMiddleware(
		// One handler's subscriber creates the poison queue. A spare one would have no subscription, and never be ready.
		must(middleware.NewFailureHandling(store, publisher, subscribers[stockHandler], *prefix+".warehouse.poison")),
		onlyOwnEvents(eventTypes),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, eventID)),
	)
	// Middlewares run in the order in which they are added, so add a handler's after the router's.
	status.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, version)))

	http.Handle("/readyz", readiness(subscribers))
	go func() { log.Fatal(http.ListenAndServe(*address, nil)) }()

	// After SIGTERM, Run waits for the running handlers, and closes the subscribers.
	if err := errors.Join(router.Run(ctx), publisher.Close(), db.Close()); err != nil {
		log.Fatal(err)
	}
}

// onlyOwnEvents acks the events that are not of a cqrs handler's type, before the later middlewares read them.
// AckOnUnknownEvent acts too late: such an event would be poisoned for lacking an order or a version, or its version
// would make the handler's own events stale.
func onlyOwnEvents(eventTypes map[string]string) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			own, isCQRS := eventTypes[message.HandlerNameFromCtx(msg.Context())]
			if isCQRS && marshaler.NameFromMessage(msg) != own {
				return nil, nil
			}
			return next(msg)
		}
	}
}

func readiness(subscribers map[string]*broker.Subscriber) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		for handler, subscriber := range subscribers {
			if err := subscriber.Ready(r.Context()); err != nil {
				http.Error(w, handler+": "+err.Error(), http.StatusServiceUnavailable)
				return
			}
		}
	}
}

func saveStatus(ctx context.Context, event *StatusChanged) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx,
		"INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = excluded.status",
		event.OrderID, event.Status)
	return err
}

func sell(ctx context.Context, event *ProductSold) error {
	var left int
	err := middleware.Tx(ctx).QueryRowContext(ctx,
		"UPDATE stock SET quantity = quantity - 1 WHERE product = $1 RETURNING quantity", event.Product).Scan(&left)
	if errors.Is(err, sql.ErrNoRows) {
		return middleware.Permanent(errors.New("no such product")) // to the poison queue, without retries
	}
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
