package pgxstore_test

import (
	"context"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// The casts select PostgreSQL's function, which Citus overloads.
const endSession = "SELECT pg_terminate_backend($1::int, 30000::bigint)"

func TestHandlerThatLosesItsConnectionBeforeTxRunsAgain(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 2)
	calls := 0
	must(core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, tx *core.Tx) error {
		if calls++; calls == 1 {
			var pid int
			noError(t, tx.QueryRowContext(ctx, "SELECT pg_backend_pid()").Scan(&pid))
			must(pool.Exec(ctx, endSession, pid))(t)
		}
		_, err := pgxstore.Tx(ctx).Exec(ctx, "INSERT INTO stock VALUES ('apple', 1)")
		return err
	}))(t)
	if calls != 2 {
		t.Errorf("the handler ran %d times", calls)
	}
	testdb.Want(t, store.DB(), 1, "SELECT COUNT(*) FROM stock")
}

// BEGIN is still pending here, so Tx itself finds the connection lost.
func TestTxReportsALostConnectionThroughItsStatements(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 2)
	conn := must(core.StoreOf(store).Database().Conn(t.Context()))(t)
	defer func() { _ = conn.Close() }()
	var pid int
	noError(t, conn.QueryRowContext(t.Context(), "SELECT pg_backend_pid()").Scan(&pid))
	tx := must(conn.BeginTx(t.Context(), nil))(t)
	defer func() { _ = tx.Rollback() }()
	must(pool.Exec(t.Context(), endSession, pid))(t)

	defer func() {
		if value := recover(); value != nil {
			t.Errorf("Tx panics: %v", value)
		}
	}()
	ctx := middleware.WithTx(t.Context(), tx)
	_, err := pgxstore.Tx(ctx).Exec(ctx, "SELECT 1")
	if err == nil || strings.Contains(err.Error(), "pgxstore.Open") {
		t.Errorf("error %v, want that of the connection", err)
	}
}

// The store keeps trying to end a lost session for minutes, unless it can tell that the pool is closed.
func TestClosedPoolIsRecognized(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 2)
	pool.Close()
	if _, err := core.StoreOf(store).Database().BeginTx(t.Context(), nil); !sqldb.PoolClosed(err) {
		t.Errorf("%v is not recognized as the error of a closed pool", err)
	}
}
