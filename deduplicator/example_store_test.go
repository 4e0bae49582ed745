package deduplicator_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Open takes the pool that your handlers write to, and creates the store's tables beside yours.
func ExampleOpen() {
	ctx := context.Background()
	db, err := sql.Open("sqlite", ":memory:") // or "pgx" or "mysql"
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(1) // Each connection would have a database of its own.

	store, err := deduplicator.Open(ctx, db, deduplicator.Prefix("shop_"))
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id")))

	var keys int
	err = db.QueryRowContext(ctx, "SELECT COUNT(*) FROM shop_processed_messages").Scan(&keys)
	fmt.Println(keys, "keys", err)
	// Output: 0 keys <nil>
}

// Keys are deleted after 30 days. An older message might be a duplicate whose key is gone, so it is held.
func ExampleRetention() {
	const day = 24 * time.Hour
	ctx := context.Background()
	db, remove := noOrders() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db, deduplicator.Retention(30*day, deduplicator.TimeFromMetadata("created_at")))
	if err != nil {
		log.Fatal(err)
	}
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID()))
	router.AddConsumerHandler("orders", "orders", broker, func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { fmt.Println(msg.UUID, "is processed") })
		return nil
	})
	stopped := make(chan error)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	recent, old := message.NewMessage("order-2", nil), message.NewMessage("order-1", nil)
	recent.Metadata.Set("created_at", time.Now().Add(-day).Format(time.RFC3339))
	old.Metadata.Set("created_at", time.Now().Add(-40*day).Format(time.RFC3339))
	if err := errors.Join(broker.Publish("orders", recent, old), router.Close(), <-stopped); err != nil {
		log.Print(err)
	}

	var key, reason string
	err = db.QueryRowContext(ctx, "SELECT message_key, reason FROM held_messages").Scan(&key, &reason)
	fmt.Println(key, "is held as", reason, err)
	// Output:
	// order-2 is processed
	// order-1 is held as too_old <nil>
}

// MySQL's binary log gets ordinary transactions, also from middleware.Groups. The example needs a server.
func ExampleNoXA() {
	db, err := sql.Open("mysql", os.Getenv("MYSQL_DSN"))
	if err != nil {
		log.Fatal(err)
	}
	store, err := deduplicator.Open(context.Background(), db, deduplicator.NoXA())
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.Groups(50)))
}

// A new handler builds a read model from events that are older than the retention of keys.
func ExampleReadHistory() {
	db, remove := noOrders()
	defer remove()
	deployed := time.Now() // In a service, a constant: time.Date(2026, 12, 17, 0, 0, 0, 0, time.UTC).
	store, err := deduplicator.Open(context.Background(), db,
		deduplicator.Retention(7*24*time.Hour), deduplicator.ReadHistory("order-list-v2", deployed))
	if err != nil {
		log.Fatal(err)
	}

	topic := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	event := message.NewMessage("1", []byte("order 7"))
	event.Metadata.Set(ordering.PublishedAtMetadata, "2020-01-01T00:00:00Z")
	if err := topic.Publish("orders", event); err != nil {
		log.Fatal(err)
	}

	router := message.NewDefaultRouter(nil)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID()))
	router.AddConsumerHandler("order-list-v2", "orders", topic, func(msg *message.Message) error {
		fmt.Println("listed", string(msg.Payload))
		go router.Close() //nolint:errcheck // It ends the example.
		return nil
	})
	if err := router.Run(context.Background()); err != nil {
		log.Fatal(err)
	}
	// Output: listed order 7
}

func ExampleForgetEntity() {
	ctx := context.Background()
	db, err := sql.Open("sqlite", ":memory:")
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(1)
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}

	// The order was archived long ago, and none of its events can still arrive.
	err = deduplicator.ForgetEntity(ctx, store, "update_order", "order-1042")
	switch {
	case errors.Is(err, deduplicator.ErrEntityHeld):
		fmt.Println("try again when its held messages are done")
	case err != nil:
		log.Fatal(err)
	default:
		fmt.Println("forgotten")
	}
	// Output: forgotten
}

func ExampleMaxTransactions() {
	db, err := sql.Open("sqlite", "file:limited?mode=memory&cache=shared")
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(20)

	// Leave half of the pool to the service's HTTP handlers.
	store, err := deduplicator.Open(context.Background(), db, deduplicator.MaxTransactions(10))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(store.MaxTransactions())
	// Output: 10
}
