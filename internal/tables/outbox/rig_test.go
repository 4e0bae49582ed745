package outbox_test

import (
	"database/sql"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
)

// patience is for what must happen.
const patience = 30 * time.Second

func openStore(t *testing.T, db *sql.DB, opts ...deduplicator.Option) *deduplicator.Store {
	t.Helper()
	return teststore.Open(t, db, opts...)
}

// on runs a test on each kind of database.
func on(t *testing.T, test func(t *testing.T, db *sql.DB)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) { test(t, database.Open(t)) })
}

// onOne is [on] for a test whose statements other tests run on each dialect. The short form takes one kind of database.
func onOne(t *testing.T, test func(t *testing.T, db *sql.DB)) {
	t.Helper()
	testdb.On(t, testdb.OneOf(t, testdb.Servers), func(t *testing.T, database *testdb.Database) { test(t, database.Open(t)) })
}

var (
	noError = testdb.NoError
	exec    = testdb.Exec
	count   = testdb.Count
	await   = testdb.Await

	inVirtualTime = virtualdb.Run
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
