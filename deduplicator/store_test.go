package deduplicator_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestOpenRefusesOptions(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.SQLite)
	for want, opt := range map[string]deduplicator.Option{
		"Prefix":    deduplicator.Prefix("a;b"),
		"Service":   deduplicator.Service(""),
		"Retention": deduplicator.Retention(0),
		"Isolation": deduplicator.Isolation(sql.LevelReadUncommitted),
		"SQLite":    deduplicator.Isolation(sql.LevelReadCommitted),
		"schemas":   deduplicator.Prefix("main."),
		"up to 31":  deduplicator.Prefix(strings.Repeat("p", 32)), // PostgreSQL would cut the names of tables and indexes
	} {
		if _, err := deduplicator.Open(t.Context(), db, opt); !errors.Is(err, deduplicator.ErrInvalidOption) || !strings.Contains(err.Error(), want) {
			t.Errorf("Open returned %v, want %s named", err, want)
		}
	}
	if _, err := deduplicator.Open(t.Context(), nil); !errors.Is(err, deduplicator.ErrInvalidOption) {
		t.Errorf("Open returned %v for no database", err)
	}
}

// A service that may not create tables gets them from the statements of Schema.
func TestSchemaIsEnough(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		schema := testdb.Must(deduplicator.Schema(deduplicator.Dialect(database.Driver.Dialect), deduplicator.Prefix("shop_")))(t)
		for range 2 { // they change nothing that exists
			for statement := range strings.SplitSeq(schema, ";") {
				if strings.TrimSpace(statement) == "" {
					continue
				}
				testdb.Must(db.ExecContext(t.Context(), statement))(t)
			}
		}
		testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.Prefix("shop_")))(t)
		steps := 0
		if err := db.QueryRowContext(t.Context(), "SELECT COUNT(*) FROM shop_schema_steps WHERE step = 1").Scan(&steps); err != nil || steps != 1 {
			t.Errorf("%d steps, want 1; error %v", steps, err)
		}
	})
}

func ExampleSchemaFrom() {
	migration, err := deduplicator.SchemaFrom(deduplicator.PostgreSQL, 1, deduplicator.Prefix("inbox_"))
	if err != nil {
		log.Fatal(err)
	}
	start, _, _ := strings.Cut(migration, "\n\n")
	fmt.Println(start)
	// Output:
	// -- +goose Up
	// CREATE TABLE IF NOT EXISTS "inbox_schema_steps" (step integer PRIMARY KEY);
}

// Goose ends a statement with each line that ends in a semicolon; golang-migrate sends the file as a whole.
func TestSchemaFromRunsWholeAndByStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		if database.Driver.Dialect == sqldb.MySQL {
			database = database.With(t, "multiStatements", "true")
		}
		db, latest := database.Open(t), schema.Latest()
		for step := 1; step <= latest; step++ {
			file := testdb.Must(deduplicator.SchemaFrom(deduplicator.Dialect(database.Driver.Dialect), step))(t)
			testdb.Exec(t, db, file)
			testdb.Exec(t, db, "DELETE FROM schema_steps")
			for statement := range strings.SplitSeq(strings.TrimSpace(file), ";\n") {
				testdb.Exec(t, db, statement)
			}
			testdb.Want(t, db, step, "SELECT MIN(step) FROM schema_steps")
			testdb.Want(t, db, latest, "SELECT MAX(step) FROM schema_steps")
		}
	})
}

func TestSchemaFromRefusesAnUnknownStep(t *testing.T) {
	t.Parallel()
	for _, step := range []int{-1, 0, schema.Latest() + 1} {
		_, err := deduplicator.SchemaFrom(deduplicator.SQLite, step)
		if !errors.Is(err, deduplicator.ErrInvalidOption) || !strings.Contains(err.Error(), fmt.Sprint("step ", step)) {
			t.Errorf("step %d: got %v, want ErrInvalidOption with the step", step, err)
		}
	}
}

func TestForgetEntityIsRefusedUntilABatchHasCommitted(t *testing.T) {
	t.Parallel()
	store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.PGX)))(t)
	contexts := make(chan context.Context, 1)
	_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, tx *core.Tx) error {
		ofBatch := tx.Context(ctx, nil) // The context of a Batch handler has no claim.
		contexts <- context.WithoutCancel(ofBatch)
		require.ErrorIs(t, deduplicator.ForgetEntity(ofBatch, store, "stock", "order"), deduplicator.ErrInvalidOption)
		return nil
	})
	require.NoError(t, err)
	require.NoError(t, deduplicator.ForgetEntity(<-contexts, store, "stock", "order"))
}
