package broker_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// Each order gets one invoice, which is published after its commit. The example needs PostgreSQL, and RabbitMQ or Kafka.
func ExampleOpen() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store := must(deduplicator.Open(ctx, db))

	orderID := ordering.FromMetadata("order_id")
	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), broker.Config{
		Group:  "billing",
		Key:    orderID,
		Topics: map[string][]string{"invoices": {"mail"}}, // The mail service may be deployed later.
	}, logger)
	if err != nil {
		log.Fatal(err)
	}

	router, outbox := message.NewDefaultRouter(logger), deduplicator.NewOutbox(store, publisher)
	router.AddPlugin(outbox.Plugin)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.billing.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), middleware.Outbox(outbox))),
	)
	router.AddHandler("billing-invoices", "orders", subscriber, "invoices", publisher,
		func(msg *message.Message) ([]*message.Message, error) {
			ctx, order := msg.Context(), msg.Metadata.Get("order_id")
			if _, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO invoices (order_id) VALUES ($1)", order); err != nil {
				return nil, err
			}
			invoice := message.NewMessage(watermill.NewUUID(), msg.Payload)
			invoice.Metadata = message.Metadata{"event_id": invoice.UUID, "order_id": order}
			return []*message.Message{invoice}, nil
		})
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

// Two handlers read one topic, so each has a consumer group. The example needs PostgreSQL, and RabbitMQ or Kafka.
func ExampleSubscriber_ForGroup() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store := must(deduplicator.Open(ctx, db))

	orderID := ordering.FromMetadata("order_id")
	typeOf := func(msg *message.Message) string { return msg.Metadata.Get("name") } // or a cqrs marshaler's NameFromMessage
	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), broker.Config{
		Group:       "billing", // It owns the poison queue.
		Key:         orderID,
		MessageType: typeOf,
		// Never rename a consumer group: Kafka would deliver all past events again, and RabbitMQ would strand the backlog.
		Topics: map[string][]string{"orders": {"billing", "billing-lifecycle"}},
	}, logger)
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(logger)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.billing.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)

	// Order holds per handler, so all types that change an order's status share one. ForGroup gets no types here:
	// it would skip a new type for good, whereas a poisoned message can be requeued.
	allTypes := must(subscriber.ForGroup("billing-lifecycle"))
	router.AddConsumerHandler("billing-status", "orders", allTypes, func(msg *message.Message) error {
		var status string
		switch typeOf(msg) {
		case "OrderPlaced":
			status = "placed"
		case "OrderPaid":
			status = "paid"
		case "OrderViewed": // known, and ignored
			return nil
		default:
			return middleware.Permanent(fmt.Errorf("unknown type %q", typeOf(msg)))
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = $2", msg.Metadata.Get("order_id"), status)
		return err
	})

	// A failing invoice must not hold up the status, so this handler has its own consumer group, which skips other types.
	onlyPaid := must(subscriber.ForGroup("billing", "OrderPaid"))
	router.AddConsumerHandler("billing-invoices", "orders", onlyPaid, func(msg *message.Message) error {
		if typeOf(msg) == "" { // ForGroup does not skip such a message.
			return middleware.Permanent(errors.New("the message has no type"))
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO invoices (order_id) VALUES ($1)", msg.Metadata.Get("order_id"))
		return err
	})
	if err := errors.Join(router.Run(ctx), subscriber.Close(), publisher.Close()); err != nil {
		log.Fatal(err)
	}
}

func ExampleOpen_invalidURL() {
	_, _, err := broker.Open("kafka://app:secret@localhost?tls=maybe", broker.Config{}, nil)
	fmt.Println(err)
	// Output: ordering: invalid option: broker: URL parameter tls is "maybe": use true or false
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
