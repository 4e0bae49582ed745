package pgxstore_test

import (
	"context"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func ExampleOpenDB() {
	config, err := pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))
	if err != nil {
		log.Fatal(err)
	}
	db := pgxstore.OpenDB(*config) // in place of sql.Open("pgx", dsn)
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)

	store, err := deduplicator.Open(context.Background(), db)
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(nil)
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil) // or the publisher and subscriber of broker.Open
	router.AddMiddleware(
		orExit(middleware.NewFailureHandling(store, broker, broker, "orders.stock.poison")),
		orExit(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
		orExit(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
}

func orExit[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
