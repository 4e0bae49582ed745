package core_test

import (
	"database/sql"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

const day = 24 * time.Hour

// patience is for what must happen.
const patience = 30 * time.Second

var (
	on        = teststore.OnEach
	works     = teststore.Works
	refused   = teststore.Refused
	warned    = teststore.Warned
	claimOf   = teststore.Claim
	heldClaim = teststore.HeldClaim
	nothing   = teststore.Nothing
	noError   = testdb.NoError
	exec      = testdb.Exec
	count     = testdb.Count
)

// open opens a store whose handlers take the test's path to their transaction.
func open(t *testing.T, db *sql.DB, opts ...deduplicator.Option) *deduplicator.Store {
	t.Helper()
	access.Use(t, db)
	return teststore.Open(t, db, opts...)
}

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
