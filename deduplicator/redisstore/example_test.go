package redisstore_test

import (
	"context"
	"log"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/redis/go-redis/v9"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/redisstore"
)

// A search index is updated once for most duplicates, and a rare repeat does no harm. The example needs Redis.
// This plugin replaces the SQL deduplication, and has no poison queue of its own: the broker redelivers a failed message.
func ExampleDeduplicate() {
	client := redis.NewClient(&redis.Options{Addr: "localhost:6379"})
	defer func() { _ = client.Close() }()
	subscriber := gochannel.NewGoChannel(gochannel.Config{}, nil) // or any other

	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	router.AddPlugin(redisstore.Deduplicate(client, deduplicator.FromMetadata("event_id"),
		redisstore.Service("search"), redisstore.RememberFor(6*time.Hour)))
	router.AddConsumerHandler("index", "products", subscriber, func(msg *message.Message) error {
		log.Printf("indexing %s", msg.UUID) // There is no transaction.
		return nil
	})
	log.Print(router.Run(context.Background()))
}
