package drivers_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// With lib/pq, COPY is a prepared statement that collects rows over several calls.
func TestCopyOfPQWorksThroughJoinDB(t *testing.T) {
	t.Parallel()
	db := middleware.JoinDB(testdb.Open(t, testdb.PQ))
	t.Cleanup(func() { _ = db.Close() })
	store := testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.MinimalTables()))(t)
	testdb.Exec(t, db, "CREATE TABLE numbers (n integer)")
	copyIn := func(ctx context.Context) error {
		tx := testdb.Must(db.BeginTx(ctx, nil))(t)
		rows := testdb.Must(tx.PrepareContext(ctx, "COPY numbers (n) FROM STDIN"))(t)
		for _, args := range [][]any{{1}, {2}, nil} { // The last call ends the data.
			testdb.Must(rows.ExecContext(ctx, args...))(t)
		}
		return errors.Join(rows.Close(), tx.Commit())
	}
	require.NoError(t, copyIn(t.Context()))
	for _, result := range []error{errors.New("the attempt fails"), nil} {
		_, err := store.Process(t.Context(), core.Claim{Handler: "import", Key: "1"},
			func(ctx context.Context, _ *core.Tx) error { return errors.Join(copyIn(ctx), result) })
		require.ErrorIs(t, err, result)
	}
	testdb.Want(t, db, 2*(1+2), "SELECT SUM(n) FROM numbers")
}

// When its context ends, lib/pq cancels a prepared statement. For any other, it also closes the connection.
func TestHandlerOutlivesACancelledPreparedStatementOfPQ(t *testing.T) {
	t.Parallel()
	pool := testdb.Open(t, testdb.PQ)
	db := middleware.JoinDB(pool)
	t.Cleanup(func() { _ = db.Close() })
	store := testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.MinimalTables()))(t)
	testdb.Exec(t, db, "CREATE TABLE numbers (n integer)")
	sleep := "SELECT pg_sleep(60) -- " + rand.Text()
	optionalStep := func(ctx context.Context, tx *sql.Tx) error {
		statement := testdb.Must(tx.PrepareContext(ctx, sleep))(t)
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		result := make(chan error, 1)
		go func() { _, err := statement.ExecContext(ctx); result <- err }()
		testdb.Await(t, pool, 1, "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query = '"+sleep+"'")
		cancel()
		return errors.Join(<-result, statement.Close())
	}
	for _, key := range []string{"first", "second"} {
		_, err := store.Process(t.Context(), core.Claim{Handler: "import", Key: key}, func(ctx context.Context, _ *core.Tx) error {
			require.Error(t, middleware.RunInTx(ctx, db, sql.LevelDefault, optionalStep))
			_, err := db.ExecContext(ctx, "INSERT INTO numbers VALUES (1)")
			return err
		})
		require.NoError(t, err, key)
	}
	testdb.Want(t, db, 2, "SELECT COUNT(*) FROM numbers")
}
