package deduplicator_test

import (
	"database/sql"
	"errors"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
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
		schema := testdb.Must(deduplicator.Schema(database.Driver.Dialect, deduplicator.Prefix("shop_")))(t)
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
