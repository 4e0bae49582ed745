package postgres_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const increment = "UPDATE accounts SET balance = balance + 1"

func TestStoreKeepsItsPromisesOnPGDriver(t *testing.T) {
	t.Parallel()
	storetest.Test(t, openPGDriver(t, testdb.Create(t, testdb.PGX)))
}

func TestLockWaitOnPGDriverUsesNoAttempt(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	blocker := testdb.Must(b.pool.BeginTx(t.Context(), nil))(t)
	testdb.Must(blocker.ExecContext(t.Context(), increment))(t)
	defer func() { _ = blocker.Rollback() }()

	const lockWaits = 3
	var waits atomic.Int32
	store := openStore(t, openPGDriver(t, b.With(t, "lock_timeout", "20")))
	handleOneMessage(t, store, func(ctx context.Context) error {
		_, err := middleware.Tx(ctx).ExecContext(ctx, increment)
		if err != nil && waits.Add(1) == lockWaits {
			assert.NoError(t, blocker.Commit())
		}
		return err
	}, oneAttempt)
	require.EqualValues(t, lockWaits, waits.Load())
	require.Equal(t, 2, b.balance(t))
	require.Empty(t, store.Warnings())
}

// pgdriver closes its connection after a second statement in a failed transaction. That is no outage.
func TestFailedStatementOnPGDriverIsOneFailedAttempt(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	var calls atomic.Int32
	handleOneMessage(t, openStore(t, openPGDriver(t, b.Database)), func(ctx context.Context) error {
		calls.Add(1)
		_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO accounts VALUES (1, 0)")
		return err
	}, oneAttempt)
	require.EqualValues(t, 1, calls.Load())
	testdb.Want(t, b.pool, 1, "SELECT COUNT(*) FROM held_messages WHERE error LIKE '%23505%' AND error NOT LIKE '%connection%'")
}

// pgdriver's Commit returns nil although PostgreSQL has rolled back.
func TestIgnoredErrorOnPGDriverLosesNoMessage(t *testing.T) {
	t.Parallel()
	const countHeld = "SELECT COUNT(*) FROM held_messages WHERE error LIKE '%did the handler ignore%'"
	ignoresAnError := func(ctx context.Context) error {
		_, err := middleware.Tx(ctx).ExecContext(ctx, increment)
		_, _ = middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO accounts VALUES (1, 0)")
		return err
	}
	for name, opts := range map[string][]middleware.PluginOption{
		"alone": {oneAttempt}, "alone under Groups": {oneAttempt, middleware.Groups(10)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBank(t)
			handleOneMessage(t, openStore(t, openPGDriver(t, b.Database)), ignoresAnError, opts...)
			require.Zero(t, b.balance(t))
			testdb.Want(t, b.pool, 1, countHeld)
		})
	}
	t.Run("in a group", func(t *testing.T) {
		t.Parallel()
		b := newBank(t)
		counts := handleInAGroup(t, openStore(t, openPGDriver(t, b.Database)), ignoresAnError, oneAttempt)
		require.Zero(t, b.balance(t))
		testdb.Want(t, b.pool, counts.joined, countHeld)
	})
}
