package pgxstore_test

import (
	"context"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func ExampleJoinPool() {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, os.Getenv("POSTGRES_DSN")) // with pool_max_conns=20
	if err != nil {
		log.Fatal(err)
	}
	store, err := pgxstore.Open(ctx, pool)
	if err != nil {
		log.Fatal(err)
	}
	db := pgxstore.JoinPool(pool) // Give it to sqlc's New, or to your repositories, in place of pool.
	defer db.Close()

	router := message.NewDefaultRouter(nil)
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil) // or the publisher and subscriber of broker.Open
	router.AddMiddleware(
		orExit(middleware.NewFailureHandling(store, broker, broker, "orders.stock.poison")),
		orExit(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
		orExit(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		// With the message's context, the statement commits together with the message's key.
		_, err := db.Exec(msg.Context(), "UPDATE stock SET quantity = quantity - 1 WHERE product = $1", msg.Metadata["product"])
		return err
	})
	if err := router.Run(ctx); err != nil {
		log.Print(err)
	}
}

// A repository keeps its own transaction. In a handler that is a savepoint, and in a request a transaction of the pool.
func ExamplePool_BeginTx() {
	ctx := context.Background() // or the context of a message or a request
	db := pgxstore.JoinPool(orExit(pgxpool.New(ctx, os.Getenv("POSTGRES_DSN"))))
	defer db.Close()

	// For a higher level in a handler, open the store with deduplicator.Isolation.
	err := pgx.BeginTxFunc(ctx, db, pgx.TxOptions{IsoLevel: pgx.ReadCommitted}, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "UPDATE stock SET quantity = quantity - 1 WHERE product = 'apple'"); err != nil {
			return err
		}
		_, err := tx.Exec(ctx, "INSERT INTO reservations (product) VALUES ('apple')")
		return err
	})
	if err != nil {
		log.Print("nothing is reserved: ", err)
	}
}
