package drivers_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

func TestTransactionWhoseContextHasEndedDoesNotWaitForASilentServer(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*sqldb.Tx) error{"commit": (*sqldb.Tx).Commit, "rollback": (*sqldb.Tx).Rollback} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, []testdb.Driver{testdb.PGX, testdb.PQ, testdb.MySQL}, func(t *testing.T, database *testdb.Database) {
				var network *proxy.Proxy
				db := database.Through(t, func(upstream string) string {
					network = proxy.New(t, upstream)
					return network.Address
				}).Open(t)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				tx := testdb.Must(sqldb.Begin(ctx, db, nil))(t)
				testdb.Must(tx.ExecContext(ctx, "SELECT 1"))(t)

				network.Silence()
				defer network.Release()
				cancel()
				result := make(chan error, 1)
				go func() { result <- end(tx) }()
				require.ErrorIs(t, wait.Receive(t, "the end of the transaction", result), context.Canceled)
			})
		})
	}
}
