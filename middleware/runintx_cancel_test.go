package middleware_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// slowArgument takes a moment to encode, as a large document does. Its statement is then under way, but not yet sent.
type slowArgument struct{ meanwhile func() }

func (a slowArgument) Value() (driver.Value, error) {
	a.meanwhile()
	time.Sleep(3 * time.Millisecond)
	return "cancelled", nil
}

// As database/sql allows, only the transaction has the request's context. A ROLLBACK that overtook a statement would leave
// that to commit by itself. Which goroutine sees the cancellation first is chance, so there are many requests.
func TestCancelledRunInTxCommitsNoStatementThatWasUnderWay(t *testing.T) {
	onJoined(t, testdb.Servers, func(r *joinRig) {
		requests := 40
		if need.Long() {
			requests = 600
		}
		insert := core.StoreOf(r.store).Database().Dialect.Rebind("INSERT INTO effects (id, n) VALUES (?, 1)")
		for name, db := range map[string]*sql.DB{"pool": r.db, "handle": r.joined} {
			for range requests {
				ctx, cancel := context.WithCancel(r.Context())
				err := middleware.RunInTx(ctx, db, sql.LevelDefault, func(_ context.Context, tx *sql.Tx) error {
					return inGoroutines(3, func(int) error {
						_, err := tx.Exec(insert, slowArgument{cancel})
						return err
					})
				})
				cancel()
				require.Error(r, err, name)
			}
			assert.Eventually(r, func() bool { return r.db.Stats().InUse == 0 }, patience, time.Millisecond,
				"%s: a connection stays reserved", name)
			r.wantEffectCountAndClear(0, name)
		}
	})
}

// Without a busy timeout, the caller's next write fails if the rollback is still under way.
func TestCancelledRunInTxReturnsAfterItsRollbackOnSQLite(t *testing.T) {
	t.Parallel()
	db := must(sql.Open("sqlite", testdb.SQLiteDSN(filepath.Join(t.TempDir(), "names.db"), 0)))(t)
	defer func() { require.NoError(t, db.Close()) }()
	testdb.Exec(t, db, "CREATE TABLE names (name text)")
	const requests = 100
	for range requests {
		ctx, cancel := context.WithCancel(t.Context())
		err := middleware.RunInTx(ctx, db, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
			defer cancel()
			return addName(context.WithoutCancel(ctx), tx, "cancelled")
		})
		require.ErrorIs(t, err, context.Canceled)
		require.NoError(t, addName(t.Context(), db, "next"))
	}
	testdb.Want(t, db, requests, "SELECT COUNT(*) FROM names")
}
