package deduplicator_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// The same event arrives twice, and its handler's write happens once.
func Example() {
	ctx := context.Background()
	db, remove := noOrders() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}

	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, broker, broker, "orders.stock.poison")),
		must(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	router.AddConsumerHandler("orders", "orders", broker, func(msg *message.Message) error {
		order := msg.Metadata.Get("order_id")
		fmt.Println("storing order", order)
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO orders (id) VALUES ($1)", order)
		return err
	})
	stopped := make(chan error)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	first, resent := newEvent("e1", "7"), newEvent("e1", "7")
	if err := errors.Join(broker.Publish("orders", first, resent), router.Close(), <-stopped); err != nil {
		log.Print(err)
	}

	var orders int
	err = db.QueryRowContext(ctx, "SELECT COUNT(*) FROM orders").Scan(&orders)
	fmt.Println(orders, "order", err)
	// Output:
	// storing order 7
	// 1 order <nil>
}

// newEvent returns a message with what the middlewares read: the event's id, and its entity.
func newEvent(id, order string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), must(json.Marshal(struct{ ID string }{order})))
	msg.Metadata = message.Metadata{"event_id": id, "order_id": order}
	return msg
}

// An HTTP handler stores an order and its event in one transaction. The event is sent after
// the commit.
func ExampleOutbox() {
	ctx, stop := context.WithCancel(context.Background())
	db, remove := noOrders() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	outbox := deduplicator.NewOutbox(store, broker)
	ended := make(chan error)
	go func() { ended <- outbox.Run(ctx) }() // in each instance; or router.AddPlugin(outbox.Plugin)

	placeOrder := func(w http.ResponseWriter, r *http.Request) {
		tx, err := db.BeginTx(r.Context(), nil)
		if err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
			return
		}
		defer tx.Rollback()
		_, err = tx.ExecContext(r.Context(), "INSERT INTO orders (id) VALUES ($1)", r.FormValue("id"))
		if err == nil {
			err = outbox.Publish(r.Context(), tx, "orders", newEvent(watermill.NewUUID(), r.FormValue("id")))
		}
		if err == nil {
			err = tx.Commit()
		}
		if err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
		}
	}
	placeOrder(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/orders?id=7", nil))

	events, err := broker.Subscribe(ctx, "orders")
	if err != nil {
		log.Fatal(err)
	}
	event := <-events
	event.Ack()
	fmt.Println(string(event.Payload))
	stop()
	fmt.Println(<-ended)
	// Output:
	// {"ID":"7"}
	// <nil>
}

// Message handlers and HTTP requests publish through the same publisher. A handler's message commits with the handler's
// writes. A request needs no transaction, but can put one in the context.
func ExampleOutbox_SharedPublisher() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	db, remove := noOrders() // *sql.DB
	defer remove()
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	outbox := deduplicator.NewOutbox(must(deduplicator.Open(ctx, db)), broker)

	publisher := outbox.SharedPublisher() // Give it to your cqrs bus, which passes the context on.
	announce := func(ctx context.Context, order string) error {
		event := newEvent(watermill.NewUUID(), order)
		event.SetContext(ctx)
		return publisher.Publish("orders", event)
	}

	// In a transaction, as in a handler, a rollback discards the message.
	fmt.Println(middleware.RunInTx(ctx, db, sql.LevelDefault, func(ctx context.Context, _ *sql.Tx) error {
		return errors.Join(announce(ctx, "7"), errors.New("out of stock"))
	}))
	// Without one, the message is stored at once.
	fmt.Println(announce(ctx, "8"))

	ended := make(chan error)
	go func() { ended <- outbox.Run(ctx) }() // in each instance; or router.AddPlugin(outbox.Plugin)
	event := <-must(broker.Subscribe(ctx, "orders"))
	event.Ack()
	fmt.Println(string(event.Payload))
	stop()
	if err := <-ended; err != nil {
		fmt.Println(err)
	}
	// Output:
	// out of stock
	// <nil>
	// {"ID":"8"}
}

func noOrders() (db *sql.DB, remove func()) {
	folder, err := os.MkdirTemp("", "")
	if err == nil {
		db, err = sql.Open("sqlite", "file:"+filepath.Join(folder, "shop.db")+"?_pragma=busy_timeout(1000)")
	}
	if err == nil {
		db.SetMaxOpenConns(1)
		_, err = db.Exec("CREATE TABLE orders (id text PRIMARY KEY)")
	}
	if err != nil {
		log.Fatal(err)
	}
	return db, func() { _, _ = db.Close(), os.RemoveAll(folder) }
}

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
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil) // or the publisher and subscriber of broker.Open
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, broker, broker, "orders.stock.poison")),
		must(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)

	var keys int
	err = db.QueryRowContext(ctx, "SELECT COUNT(*) FROM shop_processed_messages").Scan(&keys)
	fmt.Println(keys, "keys", err)
	// Output: 0 keys <nil>
}

// Keys are deleted after 30 days. An older message might be a duplicate whose key is gone, so it is poisoned.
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
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	poison := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	defer func() { _ = poison.Close() }()
	router.AddPlugin(middleware.DeleteOldKeys(store))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, poison, broker, "orders.stock.poison")),
		must(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	router.AddConsumerHandler("orders", "orders", broker, func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { fmt.Println(msg.Metadata.Get("event_id"), "is processed") })
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO orders (id) VALUES ($1)", msg.Metadata.Get("order_id"))
		return err
	})
	stopped := make(chan error)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	recent, old := newEvent("e2", "8"), newEvent("e1", "7")
	recent.Metadata.Set("created_at", time.Now().Add(-day).Format(time.RFC3339))
	old.Metadata.Set("created_at", time.Now().Add(-40*day).Format(time.RFC3339))
	if err := errors.Join(broker.Publish("orders", recent, old), router.Close(), <-stopped); err != nil {
		log.Print(err)
	}

	deadLetter := <-must(poison.Subscribe(ctx, "orders.stock.poison"))
	fmt.Println(deadLetter.Metadata.Get("event_id"), "is poisoned")
	// Output:
	// e2 is processed
	// e1 is poisoned
}

// This example needs the plugin. MySQL's binary log gets ordinary transactions, also from middleware.Groups. It runs on a
// MySQL server.
func ExampleNoXA() {
	db, err := sql.Open("mysql", os.Getenv("MYSQL_DSN")) // Import github.com/go-sql-driver/mysql.
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store, err := deduplicator.Open(context.Background(), db, deduplicator.NoXA())
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), middleware.Groups(50)))
}

// A new handler builds a read model from events that are older than the retention of keys.
func ExampleReadHistory() {
	db, remove := noOrders()
	defer remove()
	deployed := time.Now() // In a service, a constant: the day on which the handler is first deployed.
	store, err := deduplicator.Open(context.Background(), db,
		deduplicator.Retention(7*24*time.Hour), deduplicator.ReadHistory("order-list-v2", deployed))
	if err != nil {
		log.Fatal(err)
	}

	topic := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	event := newEvent("e1", "7")
	event.Metadata.Set(ordering.PublishedAtMetadata, "2020-01-01T00:00:00Z")
	if err := topic.Publish("orders", event); err != nil {
		log.Fatal(err)
	}

	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	router.AddPlugin(middleware.DeleteOldKeys(store))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, topic, topic, "orders.list.poison")),
		must(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	router.AddConsumerHandler("order-list-v2", "orders", topic, func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() {
			fmt.Println("listed order", msg.Metadata.Get("order_id"))
			go router.Close() //nolint:errcheck // It ends the example.
		})
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO orders (id) VALUES ($1)", msg.Metadata.Get("order_id"))
		return err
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
	db.SetMaxIdleConns(20)

	// Leave half of the pool to the service's HTTP handlers.
	store, err := deduplicator.Open(context.Background(), db, deduplicator.MaxTransactions(10))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(store.MaxTransactions())
	// Output: 10
}

func ExampleOutboxContext() {
	type tenantKey struct{}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	db, remove := noOrders() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	// This decorator needs the tenant in the message's context.
	publisher, err := message.MessageTransformPublisherDecorator(func(msg *message.Message) {
		fmt.Println("publishing for", msg.Context().Value(tenantKey{}))
		stop()
	})(gochannel.NewGoChannel(gochannel.Config{}, nil))
	if err != nil {
		log.Fatal(err)
	}

	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxContext(
		func(ctx context.Context, metadata message.Metadata) {
			if tenant, ok := ctx.Value(tenantKey{}).(string); ok {
				metadata.Set("tenant", tenant)
			}
		},
		func(ctx context.Context, metadata message.Metadata) context.Context {
			return context.WithValue(ctx, tenantKey{}, metadata.Get("tenant"))
		},
	))

	request := context.WithValue(ctx, tenantKey{}, "acme")
	tx, err := db.BeginTx(request, nil)
	if err != nil {
		log.Fatal(err)
	}
	if err := outbox.Publish(request, tx, "orders", newEvent(watermill.NewUUID(), "7")); err != nil {
		log.Fatal(err)
	}
	if err := tx.Commit(); err != nil {
		log.Fatal(err)
	}
	if err := outbox.Run(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: publishing for acme
}

func ExampleCancelScheduled() {
	ctx := context.Background()
	db, remove := noOrders() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	outbox := deduplicator.NewOutbox(store, gochannel.NewGoChannel(gochannel.Config{}, nil))
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		log.Fatal(err)
	}

	timeout := newEvent(watermill.NewUUID(), "7") // Each timeout is a new event.
	timeout.UUID = "timeout-7"                    // The UUID names the timer.
	inAnHour := delay.WithContext(ctx, delay.For(time.Hour))
	if err := outbox.Publish(inAnHour, tx, "timeouts", timeout); err != nil {
		log.Fatal(err)
	}
	for range 2 { // Usually in a later transaction, such as that of the payment.
		inTime, err := deduplicator.CancelScheduled(ctx, store, tx, "timeout-7")
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("in time:", inTime)
	}
	if err := tx.Commit(); err != nil {
		log.Fatal(err)
	}
	// Output:
	// in time: true
	// in time: false
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
