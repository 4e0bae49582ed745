package deduplicator_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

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
