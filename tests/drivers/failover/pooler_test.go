package failover_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/standby"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// Behind a pooler, a connection's process id is not that of its session, and the session changes with each transaction.
func TestAbandonedSessionIsEndedBehindAPooler(t *testing.T) {
	t.Parallel()
	server := services.NewInstance(t, services.Postgres)
	pooled, admin := services.NewInstance(t, services.PgBouncer, server).Value(), standby.Open(t, "pgx", server.Value())
	const sleeping = "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
	for _, driver := range drivers {
		t.Run(driver, func(t *testing.T) {
			wantTimeoutEndsOnlyItsOwnSession(t, driver, stores.ForPooler(driver, pooled),
				func() { testdb.Await(t, admin, 1, sleeping) })
		})
	}

	// The user may end only its own sessions, and its connections take a role that may not.
	t.Run("with a role", func(t *testing.T) {
		testdb.Exec(t, admin, "CREATE ROLE shop; CREATE ROLE app LOGIN IN ROLE shop; ALTER ROLE app SET role = shop;"+
			"GRANT ALL ON ALL TABLES IN SCHEMA public TO shop; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO shop")
		wantTimeoutEndsOnlyItsOwnSession(t, "pgx", server.Value()+"&user=app", func() { testdb.Await(t, admin, 1, sleeping) })
	})
}

// wantTimeoutEndsOnlyItsOwnSession lets a handler time out in pg_sleep, and checks that its statement ends while
// another transaction goes on.
func wantTimeoutEndsOnlyItsOwnSession(t *testing.T, driver, dsn string, awaitStatement func()) {
	t.Helper()
	store := openStore(t, driver, dsn)
	ctx, timeOut := context.WithCancelCause(t.Context())
	defer timeOut(nil)
	result := make(chan error, 1)
	go func() {
		_, err := core.StoreOf(store).Process(ctx, claimOf(t.Name()), func(ctx context.Context, tx *core.Tx) error {
			_, err := tx.ExecContext(context.WithoutCancel(ctx), "SELECT pg_sleep(3600)")
			return err
		})
		result <- err
	}()
	awaitStatement()

	calls := 0
	isNew, err := core.StoreOf(store).Process(t.Context(), claimOf(t.Name()+" bystander"), func(context.Context, *core.Tx) error {
		calls++
		timeOut(context.DeadlineExceeded)
		select {
		case err := <-result:
			require.Error(t, err)
		case <-time.After(patience):
			t.Fatalf("the statement is still running; warnings: %q", store.Warnings())
		}
		return nil
	})
	if !isNew || err != nil || calls != 1 {
		t.Errorf("another transaction: new %v after %d calls, error %v", isNew, calls, err)
	}
	if isNew, err := core.StoreOf(store).Process(t.Context(), claimOf(t.Name()), nothing); !isNew || err != nil {
		t.Errorf("the next attempt: new %v, error %v", isNew, err)
	}
}
