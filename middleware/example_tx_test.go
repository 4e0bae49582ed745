package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

// The first attempt fails after its write. That write is rolled back, so only the retry takes one of the ten apples.
func ExampleTx() {
	sell(func(msg *message.Message) error {
		ctx := msg.Context()
		if _, err := middleware.Tx(ctx).ExecContext(ctx, "UPDATE stock SET quantity = quantity - 1"); err != nil {
			return err
		}
		if middleware.Attempt(ctx) == 1 {
			return errors.New("the price service is unavailable")
		}
		return nil // The plugin commits.
	})
	// Output: 9 apples, 0 held
}

// Up to 50 sales share a commit, and the handler stays as it is. The example needs PostgreSQL.
func ExampleGroups() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db, err := sql.Open("pgx", os.Getenv("POSTGRES_DSN"))
	if err != nil {
		log.Fatal(err)
	}
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	// Groups needs a subscriber that prefetches: that of sqlshard, amqpshard or kafkashard.
	subscriber, err := sqlshard.NewSubscriber(sqlshard.Config{DB: db, Group: "stock"}, logger)
	if err != nil {
		log.Fatal(err)
	}

	router := message.NewDefaultRouter(logger)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.Groups(50)))
	router.AddConsumerHandler("stock", "sales", subscriber, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"UPDATE stock SET quantity = quantity - 1 WHERE product = $1", string(msg.Payload))
		return err
	})
	log.Print(router.Run(ctx))
}

func ExampleJoinTx() {
	db, remove := tenApples()
	defer remove()
	tx, err := db.BeginTx(context.Background(), nil)
	if err != nil {
		panic(err)
	}
	defer func() { _ = tx.Rollback() }()

	// A handler's context has a transaction too.
	joined, err := middleware.JoinTx(middleware.WithTx(context.Background(), tx), sql.LevelRepeatableRead)
	fmt.Println(joined == tx, err)

	_, err = middleware.JoinTx(context.Background(), sql.LevelRepeatableRead)
	fmt.Println(errors.Is(err, middleware.ErrNoTx))
	// Output:
	// true <nil>
	// true
}

func ExampleWithTxAt() {
	db, remove := tenApples()
	defer remove()
	options := &sql.TxOptions{Isolation: sql.LevelSerializable}
	tx, err := db.BeginTx(context.Background(), options)
	if err != nil {
		panic(err)
	}
	ctx := middleware.WithTxAt(context.Background(), tx, options.Isolation)

	_, err = middleware.JoinTx(ctx, sql.LevelRepeatableRead)
	fmt.Println(err, middleware.Commit(ctx))
	// Output: <nil> <nil>
}
