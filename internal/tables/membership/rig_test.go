package membership_test

import (
	"database/sql"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func open(t *testing.T, db *sql.DB, opts ...deduplicator.Option) *deduplicator.Store {
	t.Helper()
	return must(deduplicator.Open(t.Context(), db, opts...))(t)
}

// on runs a test on each kind of database.
func on(t *testing.T, test func(t *testing.T, db *sql.DB)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) { test(t, database.Open(t)) })
}

var (
	exec  = testdb.Exec
	await = testdb.Await
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
