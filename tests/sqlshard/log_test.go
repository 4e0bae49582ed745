package sqlshard_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestEachCauseOfFailingPollsIsLoggedOnce(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		var fault atomic.Pointer[error]
		var failures atomic.Int32
		config, log := k.config("stock"), logs.NewRecorder()
		config.DB = testdb.Hook(k, config.DB, func(context.Context, sqlhook.Event) error {
			if err := fault.Load(); err != nil {
				failures.Add(1)
				return *err
			}
			return nil
		})
		_, err := brokers.Open(sqlshard.NewSubscriber(config, log))(k).Subscribe(k.Context(), topic)
		require.NoError(k, err)

		for _, cause := range []error{
			errors.New("connection refused"),
			errors.New("password authentication failed"),
			&pgconn.PgError{Code: "55P03", Message: "canceling statement due to lock timeout"},
		} {
			fault.Store(&cause)
			failures.Store(0)
			require.Eventually(k, func() bool { return failures.Load() >= 20 }, patience, 10*time.Millisecond)
			lines := slices.DeleteFunc(log.Errors(), func(e logs.Entry) bool { return !errors.Is(e.Err, cause) })
			require.Len(k, lines, 1, cause)
		}
	})
}
