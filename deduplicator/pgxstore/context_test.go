package pgxstore_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestWithTxSharesTheCallersTransaction(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 2)
	publisher := deduplicator.NewOutbox(store, nil).Publisher()
	for committed, end := range []func(pgx.Tx, context.Context) error{pgx.Tx.Rollback, pgx.Tx.Commit} {
		tx := must(pool.Begin(t.Context()))(t)
		ctx := pgxstore.WithTx(t.Context(), tx)
		if got, ok := pgxstore.TxFrom(ctx); !ok || got != tx {
			t.Error("TxFrom does not return the transaction")
		}
		if _, ok := pgxstore.TxFrom(pgxstore.WithTx(ctx, nil)); ok {
			t.Error("a nil transaction is found")
		}
		must(pgxstore.Tx(ctx).Exec(ctx, "INSERT INTO stock VALUES ('apple', 1)"))(t)
		msg := message.NewMessage("a", nil)
		msg.SetContext(ctx)
		noError(t, publisher.Publish("orders", msg))
		noError(t, end(tx, ctx))
		testdb.Want(t, store.DB(), committed, "SELECT COUNT(*) FROM stock")
		testdb.Want(t, store.DB(), committed, "SELECT COUNT(*) FROM output_messages")
	}
}

func TestTxFromOnAnotherStoreFailsItsStatements(t *testing.T) {
	t.Parallel()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.PGX)))(t)
	_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "h", Key: "a"}, func(ctx context.Context, _ *core.Tx) error {
		tx, _ := pgxstore.TxFrom(ctx)
		_, err := tx.Exec(ctx, "SELECT 1")
		return err
	})
	if err == nil || !strings.Contains(err.Error(), "pgxstore.Open") {
		t.Errorf("error %v, want the remedy", err)
	}
}

func TestPoolExhaustedBelowDatabaseSQLIsReported(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 1)
	taken := must(pool.Acquire(t.Context()))(t)
	go func() {
		defer taken.Release()
		for t.Context().Err() == nil && !strings.Contains(fmt.Sprint(store.Warnings()), "pool is exhausted") {
			time.Sleep(50 * time.Millisecond)
		}
	}()
	_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "h", Key: "a"}, func(context.Context, *core.Tx) error { return nil })
	if err != nil {
		t.Errorf("no warning came before: %v", err)
	}
}

func ExampleWithTx() {
	// Message handlers call this with the message's context.
	takeStock := func(ctx context.Context, product string) error {
		const take = "UPDATE stock SET quantity = quantity - 1 WHERE product = $1 RETURNING quantity"
		return pgxstore.Tx(ctx).QueryRow(ctx, take, product).Scan(new(int)) // An unknown product fails.
	}

	ctx := context.Background()
	pool, err := pgxpool.New(ctx, os.Getenv("POSTGRES_DSN"))
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return takeStock(pgxstore.WithTx(ctx, tx), "apple") })
	if err != nil {
		log.Print(err)
	}
}

func ExampleTxFrom() {
	if _, ok := pgxstore.TxFrom(context.Background()); !ok {
		fmt.Println("no transaction: read from the pool")
	}
	// Output: no transaction: read from the pool
}
