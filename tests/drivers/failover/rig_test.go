// Package failover_test checks what is acknowledged and published while a replica is cut off, and after its promotion.
package failover_test

import (
	"context"
	"database/sql"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/lib/pq"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// patience is for what must happen.
const patience = 90 * time.Second

// drivers are the ways to reach PostgreSQL. Each reacts in its own way to a context that ends.
var drivers = []string{"pgx", "postgres", stores.Pool, stores.OpenDB}

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }

func openStore(t *testing.T, driver, dsn string) *deduplicator.Store {
	t.Helper()
	return openStoreOfSize(t, driver, dsn, 12)
}

func openStoreOfSize(t *testing.T, driver, dsn string, connections int) *deduplicator.Store {
	t.Helper()
	store, closePool, err := stores.Open(t.Context(), driver, dsn, connections)
	testdb.NoError(t, err)
	t.Cleanup(closePool)
	return store
}

func claimOf(key string) core.Claim { return core.Claim{Handler: "stock", Key: key} }

func nothing(context.Context, *core.Tx) error { return nil }

func await(t *testing.T, what string, happened func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !happened(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

func column(t *testing.T, db *sql.DB, query string) (values []string) {
	t.Helper()
	rows := must(db.QueryContext(t.Context(), query))(t)
	defer rows.Close()
	for rows.Next() {
		var value string
		testdb.NoError(t, rows.Scan(&value))
		values = append(values, value)
	}
	testdb.NoError(t, rows.Err())
	return values
}

// sink is a publisher that remembers UUIDs.
type sink struct{ uuids sync.Map }

func (s *sink) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		s.uuids.Store(msg.UUID, true)
	}
	return nil
}

func (s *sink) Close() error { return nil }

func (s *sink) has(uuid string) bool {
	_, found := s.uuids.Load(uuid)
	return found
}
