package ordering_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Version 2 of order-7 arrives after version 3, and is dropped. All events of an order hash to the same shard.
func Example() {
	ctx := context.Background()
	db := must(sql.Open("sqlite", ":memory:"))
	db.SetMaxOpenConns(1) // Each connection would have its own database.
	defer func() { _ = db.Close() }()
	must(db.ExecContext(ctx, "CREATE TABLE orders (id text PRIMARY KEY, status text)"))
	store := must(deduplicator.Open(ctx, db, deduplicator.MinimalTables()))

	order, version := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, broker, broker, "orders.statuses.poison")),
		must(middleware.NewPartitioning(order, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)

	statuses := router.AddConsumerHandler("statuses", "orders", broker, func(msg *message.Message) error {
		var o struct{ ID, Status string }
		if err := json.Unmarshal(msg.Payload, &o); err != nil {
			return middleware.Permanent(err)
		}
		key := msg.Metadata.Get(ordering.PartitionKeyMetadata)
		shard := ordering.Shard(key, 8) // GoChannel has no shards. This is what kafkashard would choose among 8.
		fmt.Printf("shard %d: %s is %s\n", shard, o.ID, o.Status)
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = $2", o.ID, o.Status)
		return err
	})
	statuses.AddMiddleware(must(middleware.NewStaleRejection(store, order, version))) // only for events with the whole state
	go func() {
		if err := router.Run(ctx); err != nil {
			log.Fatal(err)
		}
	}()
	<-router.Running()
	defer func() { _ = router.Close() }()

	publisher := ordering.NewPublisher(broker, order)
	for _, event := range []struct{ ID, Version, Status string }{
		{"order-7", "1", "placed"}, {"order-7", "3", "shipped"}, {"order-7", "2", "paid"}, {"order-8", "1", "placed"},
	} {
		msg := message.NewMessage(watermill.NewUUID(), must(json.Marshal(event)))
		msg.Metadata = message.Metadata{"event_id": msg.UUID, "order_id": event.ID, "version": event.Version}
		if err := publisher.Publish("orders", msg); err != nil {
			log.Fatal(err)
		}
	}
	// Output:
	// shard 1: order-7 is placed
	// shard 1: order-7 is shipped
	// shard 5: order-8 is placed
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
