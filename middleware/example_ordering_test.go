package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// While the first event of order A is held, its second one waits, and order B goes on.
func ExampleKeepOrder() {
	var isFixed atomic.Bool
	applied := make(chan string, 3)
	handler := func(msg *message.Message) error {
		if msg.UUID == "A placed" && !isFixed.Load() {
			return middleware.RetryAfter(errors.New("the customer is not known yet"), 10*time.Millisecond)
		}
		middleware.AfterCommit(msg.Context(), func() { applied <- msg.UUID })
		return nil
	}
	publish, stop := startOrders(handler, middleware.KeepOrder(ordering.FromMetadata("order_id")))
	defer stop()

	publish("A placed", message.Metadata{"order_id": "A"})
	publish("A paid", message.Metadata{"order_id": "A"})
	publish("B placed", message.Metadata{"order_id": "B"})
	isFixed.Store(true)
	for range 3 {
		fmt.Println(<-applied)
	}
	// Output:
	// B placed
	// A placed
	// A paid
}

// An event that arrives early is held until its predecessor has been processed.
func ExampleSequence() {
	applied := make(chan string, 3)
	handler := func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { applied <- msg.UUID })
		return nil
	}
	order, number := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("number")
	publish, stop := startOrders(handler, middleware.Sequence(order, number))
	defer stop()

	publish("placed", message.Metadata{"order_id": "A", "number": "1"})
	publish("shipped", message.Metadata{"order_id": "A", "number": "3"})
	publish("paid", message.Metadata{"order_id": "A", "number": "2"})
	for range 3 {
		fmt.Println(<-applied)
	}
	// Output:
	// placed
	// paid
	// shipped
}

// An event that arrives late is dropped, so a shipped order does not become paid again.
func ExampleRejectStale() {
	handler := func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { fmt.Println("the order is", msg.UUID) })
		return nil
	}
	order, version := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")
	publish, stop := startOrders(handler, middleware.RejectStale(order, version))
	defer stop()

	publish("placed", message.Metadata{"order_id": "A", "version": "1"})
	publish("shipped", message.Metadata{"order_id": "A", "version": "3"})
	publish("paid", message.Metadata{"order_id": "A", "version": "2"})
	// Output:
	// the order is placed
	// the order is shipped
}

// startOrders runs handler under the plugin, on SQLite. Publish returns once its message is acked.
func startOrders(
	handler message.NoPublishHandlerFunc, option middleware.Option,
) (publish func(uuid string, metadata message.Metadata), stop func()) {
	ctx := context.Background()
	db, remove := tenApples()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), option))
	router.AddConsumerHandler("orders", "orders", broker, handler)
	stopped := make(chan error)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	publish = func(uuid string, metadata message.Metadata) {
		msg := message.NewMessage(uuid, nil)
		msg.Metadata = metadata
		if err := broker.Publish("orders", msg); err != nil {
			log.Fatal(err)
		}
	}
	return publish, func() {
		defer remove()
		if err := errors.Join(router.Close(), <-stopped); err != nil {
			log.Print(err)
		}
	}
}

func ExampleSequenceFromFirstSeen() {
	db, err := sql.Open("sqlite", "file:accounts.db")
	if err != nil {
		log.Fatal(err)
	}
	store, err := deduplicator.Open(context.Background(), db)
	if err != nil {
		log.Fatal(err)
	}

	// If an account's events arrive as 41, 43, 42, they take effect as 41, 42, 43.
	sequence := middleware.SequenceFromFirstSeen(deduplicator.FromJSON("account"), ordering.VersionFromJSON("number"))
	router := message.NewDefaultRouter(nil)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromJSON("id"), sequence))
}
