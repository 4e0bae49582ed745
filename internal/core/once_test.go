package core_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestRunOnceCommitsASlowStatementInAFullPool(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	store, admin := core.StoreOf(open(t, database.Open(t))), database.Open(t)
	exec(t, admin, "CREATE TABLE entries (kind varchar(40))")
	core.SetLockLimit(store, time.Second)
	store.DB().SetMaxOpenConns(1)

	require.True(t, must(store.RunOnce(t.Context(), "sell", "1", nil, statements(enter("sale"), "SELECT pg_sleep(1.5)")))(t))
	testdb.Want(t, admin, 1, "SELECT COUNT(*) FROM entries")
}

func TestRepeatOfRunOnceCommitsASlowStatementThatFitsItsDeadlineOnlyOnce(t *testing.T) {
	t.Parallel()
	store := core.StoreOf(open(t, testdb.Open(t, testdb.PGX)))
	store.DB().SetMaxOpenConns(1)
	run := func() (bool, error) {
		ctx, cancel := context.WithTimeout(t.Context(), 8*time.Second)
		defer cancel()
		return store.RunOnce(ctx, "sell", "1", nil, statements("SELECT pg_sleep(4.2)"))
	}

	_, err := run()
	require.ErrorIs(t, err, core.ErrUnavailable)
	require.True(t, must(run())(t))
}
