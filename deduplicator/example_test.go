package deduplicator_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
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
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromJSON("event_id")))
	router.AddConsumerHandler("orders", "orders", broker, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO orders (id) VALUES (?)", msg.UUID)
		return err
	})
	stopped := make(chan error)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	event := []byte(`{"event_id": "e1"}`)
	first, resent := message.NewMessage("first", event), message.NewMessage("resent", event)
	if err := errors.Join(broker.Publish("orders", first, resent), router.Close(), <-stopped); err != nil {
		log.Print(err)
	}

	var orders int
	err = db.QueryRowContext(ctx, "SELECT COUNT(*) FROM orders").Scan(&orders)
	fmt.Println(orders, "order", err)
	// Output: 1 order <nil>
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
		_, err = tx.ExecContext(r.Context(), "INSERT INTO orders (id) VALUES (?)", r.FormValue("id"))
		if err == nil {
			err = outbox.Publish(r.Context(), tx, "orders", message.NewMessage(watermill.NewUUID(), []byte("placed "+r.FormValue("id"))))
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
	// placed 7
	// <nil>
}

func noOrders() (db *sql.DB, remove func()) {
	folder, err := os.MkdirTemp("", "")
	if err == nil {
		db, err = sql.Open("sqlite", "file:"+filepath.Join(folder, "shop.db")+"?_pragma=busy_timeout(1000)")
	}
	if err == nil {
		_, err = db.Exec("CREATE TABLE orders (id text PRIMARY KEY)")
	}
	if err != nil {
		log.Fatal(err)
	}
	return db, func() { _, _ = db.Close(), os.RemoveAll(folder) }
}
