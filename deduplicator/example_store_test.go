package deduplicator_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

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

	// Leave half of the pool to the service's HTTP handlers.
	store, err := deduplicator.Open(context.Background(), db, deduplicator.MaxTransactions(10))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(store.MaxTransactions())
	// Output: 10
}
