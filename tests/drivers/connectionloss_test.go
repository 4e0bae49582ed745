package drivers_test

import (
	"context"
	"database/sql"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// lib/pq reports a connection that is lost during a statement as one that was never used, so database/sql repeats the
// statement. Both the handle and its pool could do that.
func TestJoinDBRepeatsAStatementOfPQNoMoreOftenThanThePool(t *testing.T) {
	t.Parallel()
	const countAndDisconnect = "SELECT nextval('runs'), pg_terminate_backend(pg_backend_pid()), pg_sleep(10)"
	for name, send := range map[string]func(db *sql.DB) error{
		"Exec":  func(db *sql.DB) error { _, err := db.Exec(countAndDisconnect); return err },
		"Query": func(db *sql.DB) error { return db.QueryRow(countAndDisconnect).Scan(new(int), new(bool), new(string)) },
		"Prepare": func(db *sql.DB) error {
			statement, err := db.Prepare(countAndDisconnect)
			if err != nil {
				return err
			}
			_, err = statement.Exec()
			return errors.Join(err, statement.Close())
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := testdb.Open(t, testdb.PQ)
			handle := middleware.JoinDB(pool)
			t.Cleanup(func() { _ = handle.Close() })
			runsOn := func(db *sql.DB) int {
				testdb.Exec(t, pool, "DROP SEQUENCE IF EXISTS runs; CREATE SEQUENCE runs")
				fillWithIdleConnections(t, pool)
				require.Error(t, send(db))
				return testdb.Count(t, pool, "SELECT nextval('runs') - 1")
			}
			onPool, onHandle := runsOn(pool), runsOn(handle)
			require.Positive(t, onHandle)
			require.LessOrEqual(t, onHandle, onPool)
		})
	}
}

func fillWithIdleConnections(t *testing.T, pool *sql.DB) {
	pool.SetMaxIdleConns(testdb.PoolSize)
	for range testdb.PoolSize {
		conn := testdb.Must(pool.Conn(t.Context()))(t)
		defer func() { require.NoError(t, conn.Close()) }()
	}
}

// The network fails between two statements, while the work waits for another service until its context ends.
func TestCancelledRunInTxReturnsOnASilentConnection(t *testing.T) {
	t.Parallel()
	for name, wrap := range map[string]func(*sql.DB) *sql.DB{
		"pool": func(pool *sql.DB) *sql.DB { return pool }, "handle": middleware.JoinDB,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, []testdb.Driver{testdb.PGX, testdb.PQ, testdb.MySQL}, func(t *testing.T, database *testdb.Database) {
				direct := database.Open(t)
				testdb.Exec(t, direct, "CREATE TABLE numbers (n integer)")
				var network *proxy.Proxy
				db := wrap(database.Through(t, func(upstream string) string {
					network = proxy.New(t, upstream)
					return network.Address
				}).Open(t))
				defer func() { _ = db.Close() }()
				defer network.Cut()
				defer network.Release()

				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				result := make(chan error, 1)
				go func() {
					result <- middleware.RunInTx(ctx, db, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
						_, err := tx.ExecContext(ctx, "INSERT INTO numbers VALUES (1)")
						network.Silence()
						cancel()
						assert.Eventually(t, func() bool { return sqldb.Ended(tx) }, time.Minute, time.Millisecond)
						return errors.Join(err, ctx.Err())
					})
				}()
				select {
				case err := <-result:
					require.ErrorIs(t, err, context.Canceled)
				case <-time.After(30 * time.Second):
					t.Fatal("RunInTx outlasts its context")
				}
				testdb.Want(t, direct, 0, "SELECT COUNT(*) FROM numbers")
			})
		})
	}
}
