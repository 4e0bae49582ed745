package producer_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// A message is published again, as after a lost confirmation. Its key has changed, but its number gives it away.
func Example() {
	ctx := context.Background()
	db, err := sql.Open("sqlite", ":memory:")
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(1)
	must(db.ExecContext(ctx, "CREATE TABLE invoices (order_id text)"))
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)

	shop, err := producer.New(ctx, store, "shop-"+must(os.Hostname())) // Instances that share a name fence each other.
	if err != nil {
		log.Fatal(err)
	}
	publisher := shop.Publisher(broker, ordering.FromMetadata("order_id"))

	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, broker, broker, "orders.billing.poison")),
		must(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), middleware.RejectReplayed())),
	)
	router.AddConsumerHandler("billing", "orders", broker, func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { fmt.Println("processed", msg.Metadata.Get("event_id")) })
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO invoices (order_id) VALUES ($1)", msg.Metadata.Get("order_id"))
		return err
	})
	stopped := make(chan error)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	paid := message.NewMessage(watermill.NewUUID(), []byte(`{"ID": "order-17", "Status": "paid"}`))
	paid.Metadata.Set("order_id", "order-17")
	for _, request := range []string{"request-1", "request-2"} {
		paid.Metadata.Set("event_id", request)
		if err := publisher.Publish("orders", paid); err != nil {
			log.Fatal(err)
		}
	}
	if err := errors.Join(router.Close(), <-stopped); err != nil {
		log.Fatal(err)
	}
	// Output: processed request-1
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
