// This is examples/cqrs as released in a4279517. It must keep working unchanged.

// Cqrs is a service on Watermill's cqrs component and the plain middlewares. Each of its topics has several types of
// message, with their ids in the payload:
//
//   - On shop.commands, one handler records a sale and announces it through the outbox. Another takes a return.
//   - On shop.events, one handler keeps each order's latest status, one takes each sale from the stock, and an event
//     group writes a history.
//
// BROKER_URL chooses RabbitMQ or Kafka, and POSTGRES_DSN names a database with these tables:
//
//	CREATE TABLE orders (id text PRIMARY KEY, status text);
//	CREATE TABLE sales (order_id text, product text);
//	CREATE TABLE history (seq serial, order_id text, entry text);
//	CREATE TABLE stock (product text PRIMARY KEY, quantity int CHECK (quantity >= 0));
//	INSERT INTO stock VALUES ('apple', 10);
//
// Each handler has its own consumer group, and all share a poison queue. Once the cause of a failure is fixed, this
// command requeues the dead letters of all. On Kafka, add --all-groups: see docs/operations/poison-queue.md.
//
//	poisoned requeue --all --topic shop.warehouse.poison --group shop-warehouse-stock
//
// docs/guides/many-handlers.md explains the set-up. For retention and metrics, see examples/service.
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

// SellProduct is a command to record a sale.
type SellProduct struct{ CommandID, OrderID, Product string }

// ReturnProduct is a command to put a product back in stock.
type ReturnProduct struct{ CommandID, OrderID, Product string }

// Event ids are recorded per handler name, so no other service on these tables may use the same names.
const (
	stockHandler   = "warehouse-stock"
	statusHandler  = "warehouse-status"
	salesHandler   = "warehouse-sales"
	returnsHandler = "warehouse-returns"
	historyGroup   = "warehouse-history"
)

var (
	prefix  = flag.String("prefix", "shop", "what the names of topics and consumer groups begin with")
	address = flag.String("address", "127.0.0.1:8080", "where to serve the readiness probe /readyz")

	marshaler = cqrs.JSONMarshaler{GenerateName: cqrs.StructName}
	orderID   = deduplicator.FromJSON("OrderID")
	version   = ordering.VersionFromJSON("Version")

	// A bus gives a resent message a new UUID.
	messageID = deduplicator.FirstOf(deduplicator.FromJSON("EventID"), deduplicator.FromJSON("CommandID"))
)

func main() {
	flag.Parse()
	ctx, logger, url := context.Background(), watermill.NewSlogLogger(nil), os.Getenv("BROKER_URL")

	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	store := must(deduplicator.Open(ctx, db))
	publisher, subscriber, err := broker.Open(url, broker.Config{
		Group:       *prefix + "-warehouse-stock", // It owns the poison queue, so it must never change.
		Key:         orderID,
		MessageType: marshaler.NameFromMessage,
		// On RabbitMQ, an unlisted group would miss the events that are published before it first subscribes.
		Topics: map[string][]string{
			*prefix + ".events": {*prefix + "-" + stockHandler, *prefix + "-" + statusHandler, *prefix + "-" + historyGroup},
		},
	}, logger)
	if err != nil {
		log.Fatal(err)
	}
	outbox := deduplicator.NewOutbox(store, publisher)

	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler, outbox.Plugin)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, *prefix+".warehouse.poison")),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, messageID)),
		must(middleware.NewStaleRejection(store, orderID, version, middleware.Handlers(statusHandler))),
	)
	if err := addHandlers(router, subscriber, outbox); err != nil {
		log.Fatal(err)
	}

	http.HandleFunc("/readyz", func(w http.ResponseWriter, r *http.Request) {
		if err := subscriber.Ready(r.Context()); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	go func() { log.Fatal(http.ListenAndServe(*address, nil)) }()

	// After SIGTERM, Run waits for the running handlers.
	if err := errors.Join(router.Run(ctx), subscriber.Close(), publisher.Close(), db.Close()); err != nil {
		log.Fatal(err)
	}
}

// addHandlers gives each handler a consumer group. Both topics have several types, so ForGroup also selects the handler's
// types. AckOnUnknownEvent cannot do that: it acts after the middlewares, where another type's version would make the
// handler's own events stale.
func addHandlers(router *message.Router, subscriber *broker.Subscriber, outbox *deduplicator.Outbox) error {
	bus := must(cqrs.NewEventBusWithConfig(outbox.Publisher(), cqrs.EventBusConfig{
		Marshaler: marshaler,
		GeneratePublishTopic: func(cqrs.GenerateEventPublishTopicParams) (string, error) {
			return *prefix + ".events", nil
		},
	}))
	commands := must(cqrs.NewCommandProcessorWithConfig(router, cqrs.CommandProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.CommandProcessorGenerateSubscribeTopicParams) (string, error) {
			return *prefix + ".commands", nil
		},
		SubscriberConstructor: func(p cqrs.CommandProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return subscriber.ForGroup(*prefix+"-"+p.HandlerName, p.CommandName)
		},
	}))
	events := must(cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return *prefix + ".events", nil
		},
		SubscriberConstructor: func(p cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return subscriber.ForGroup(*prefix+"-"+p.HandlerName, p.EventName)
		},
	}))
	groups := must(cqrs.NewEventGroupProcessorWithConfig(router, cqrs.EventGroupProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.EventGroupProcessorGenerateSubscribeTopicParams) (string, error) {
			return *prefix + ".events", nil
		},
		SubscriberConstructor: func(p cqrs.EventGroupProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			var types []string
			for _, handler := range p.EventGroupHandlers {
				types = append(types, marshaler.Name(handler.NewEvent()))
			}
			return subscriber.ForGroup(*prefix+"-"+p.EventGroupName, types...)
		},
	}))
	return errors.Join(
		commands.AddHandlers(
			cqrs.NewCommandHandler(salesHandler, sales{bus}.record),
			cqrs.NewCommandHandler(returnsHandler, restock),
		),
		events.AddHandlers(cqrs.NewEventHandler(stockHandler, sell), cqrs.NewEventHandler(statusHandler, saveStatus)),
		groups.AddHandlersGroup(historyGroup, cqrs.NewGroupEventHandler(noteSale), cqrs.NewGroupEventHandler(noteStatus)),
	)
}

type sales struct{ bus *cqrs.EventBus }

// record passes ctx to the bus, so the event is published only if the sale commits.
func (s sales) record(ctx context.Context, command *SellProduct) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO sales VALUES ($1, $2)", command.OrderID, command.Product)
	if err != nil {
		return err
	}
	sold := ProductSold{EventID: command.CommandID + "/sold", OrderID: command.OrderID, Product: command.Product}
	return s.bus.Publish(ctx, sold)
}

func restock(ctx context.Context, command *ReturnProduct) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx,
		"INSERT INTO stock VALUES ($1, 1) ON CONFLICT (product) DO UPDATE SET quantity = stock.quantity + 1", command.Product)
	return err
}

func noteSale(ctx context.Context, event *ProductSold) error {
	return note(ctx, event.OrderID, event.Product)
}

func noteStatus(ctx context.Context, event *StatusChanged) error {
	return note(ctx, event.OrderID, event.Status)
}

func note(ctx context.Context, order, entry string) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO history (order_id, entry) VALUES ($1, $2)", order, entry)
	return err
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
