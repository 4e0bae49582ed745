package core_test

import (
	"context"
	"database/sql"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
)

// An estimate that is ahead would publish a scheduled message early.
func TestSlowHeartbeatDoesNotShiftTheEstimateOfTheDatabasesTime(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		var isSlow, wasDelayed atomic.Bool
		store := open(t, testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.Statement && isSlow.Load() {
				wasDelayed.Store(true)
				time.Sleep(2 * time.Second)
			}
			return nil
		}))
		member := must(core.StoreOf(store).Join(t.Context(), "stock", "orders"))(t)
		defer member.Leave()
		isSlow.Store(true)
		defer isSlow.Store(false)
		for range 20 {
			time.Sleep(time.Second)
			require.WithinDuration(t, time.Now(), core.DatabaseTime(core.StoreOf(store)), 2*time.Millisecond)
		}
		require.True(t, wasDelayed.Load(), "no heartbeat was slow")
	})
}
