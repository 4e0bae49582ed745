package middleware_test

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"os"
	"path/filepath"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// A sale comes twice, and takes one apple from stock.
func ExampleDeduplicate() {
	ctx := context.Background()
	db, remove := tenApples() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id")))

	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router.AddConsumerHandler("stock", "sales", broker, func(msg *message.Message) error {
		tx := middleware.Tx(msg.Context()) // committed after the handler returns nil
		_, err := tx.Exec("UPDATE stock SET quantity = quantity - 1 WHERE product = ?", string(msg.Payload))
		return err
	})
	go router.Run(ctx)
	<-router.Running()
	defer router.Close()

	for range 2 {
		sale := message.NewMessage(watermill.NewUUID(), []byte("apple"))
		sale.Metadata.Set("event_id", "sale 7")
		if err := broker.Publish("sales", sale); err != nil {
			log.Fatal(err)
		}
	}
	var quantity int
	err = db.QueryRowContext(ctx, "SELECT quantity FROM stock").Scan(&quantity)
	fmt.Println(quantity, "apples", err)
	// Output: 9 apples <nil>
}

func tenApples() (db *sql.DB, remove func()) {
	folder, err := os.MkdirTemp("", "")
	if err == nil {
		db, err = sql.Open("sqlite", "file:"+filepath.Join(folder, "shop.db")+"?_pragma=busy_timeout(5000)&_pragma=journal_mode(WAL)")
	}
	if err == nil {
		_, err = db.Exec("CREATE TABLE stock (product text PRIMARY KEY, quantity integer); INSERT INTO stock VALUES ('apple', 10)")
	}
	if err != nil {
		log.Fatal(err)
	}
	return db, func() { _, _ = db.Close(), os.RemoveAll(folder) }
}
