package operate_test

import (
	"context"
	"database/sql"
	"fmt"
	"log"

	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

func exampleStore(ctx context.Context) *deduplicator.Store {
	db, err := sql.Open("sqlite", ":memory:")
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(1)
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	return store
}

// This example needs the plugin. The plain middlewares cannot be paused.
func ExampleChangeHandler() {
	ctx := context.Background()
	store := exampleStore(ctx)

	if err := operate.ChangeHandler(ctx, store, operate.Pause, "billing", "deploy-job", "provider maintenance"); err != nil {
		log.Fatal(err)
	}
	operate.Command(ctx, store, nil)
	// Output:
	// Nothing is held. No message was processed in the last minute.
	// billing is paused.
}

func ExampleFind() {
	ctx := context.Background()
	store := exampleStore(ctx)

	matches, err := operate.Find(ctx, store, "order-7-paid")
	if err != nil {
		log.Fatal(err)
	}
	for _, m := range matches {
		fmt.Println(m.Handler, m.State, m.At)
	}
	if len(matches) == 0 {
		fmt.Println("no handler has recorded this key")
	}
	// Output: no handler has recorded this key
}
