package rename_test

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/rename"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestLargeScheduleIsMovedInBatches(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		const rows = 4100
		var moves atomic.Int32
		db := database.Open(t)
		store := testdb.Must(deduplicator.Open(t.Context(), testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
			isMove := strings.HasPrefix(e.Query, "UPDATE") && strings.Contains(e.Query, "scheduled_messages")
			if isMove && e.Step == sqlhook.StatementDone {
				moves.Add(1)
			}
			return nil
		})))(t)
		due := core.StoreOf(store).Database().Dialect.FromNow(0)
		testdb.Exec(t, db, "INSERT INTO scheduled_messages"+
			" (consumer_name, entity, topic, message_key, uuid, metadata, payload, stored_at, due_at)"+
			" SELECT 'old', '', 'timeouts', i, i, '{}', '', "+due+", "+due+" FROM "+testdb.Numbers(rows))
		entry := &audit.Entry{Action: rename.Action}
		for _, table := range rename.Tables() {
			testdb.NoError(t, table.Move(t.Context(), core.StoreOf(store).Database(), entry, rename.Names{From: "old", To: "new"}))
		}
		testdb.Want(t, db, rows, "SELECT COUNT(*) FROM scheduled_messages WHERE consumer_name = 'new'")
		if moves.Load() < 3 {
			t.Errorf("%d rows moved in %d statements", rows, moves.Load())
		}
	})
}

// On PostgreSQL, each search for the keys that both names have reads all rows that have moved so far.
func TestOnlyAMergeSearchesForKeysOfBothNames(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		var searches atomic.Int32
		db := database.Open(t)
		store := testdb.Must(deduplicator.Open(t.Context(), testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.StatementDone && strings.Contains(e.Query, " moved JOIN ") {
				searches.Add(1)
			}
			return nil
		})))(t)
		move := func(from, to string) {
			for _, table := range rename.Tables() {
				testdb.NoError(t, table.Move(t.Context(), core.StoreOf(store).Database(), &audit.Entry{Action: rename.Action}, rename.Names{From: from, To: to}))
			}
		}
		testdb.Exec(t, db, "INSERT INTO entity_versions (consumer_name, entity, version) VALUES ('a', '7', 1), ('b', '7', 2)")
		move("a", "new")
		require.Zero(t, searches.Load())
		move("b", "new")
		require.Positive(t, searches.Load())
		testdb.Want(t, db, 2, "SELECT SUM(version) FROM entity_versions WHERE consumer_name = 'new'")
	})
}

func TestNewNameWithAnInvisibleEndIsRefused(t *testing.T) {
	t.Parallel()
	store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	plan := func(from, to string) error {
		_, err := core.StoreOf(store).Renamer().Plan(t.Context(), from, to)
		return err
	}
	for _, name := range []string{"pay\r", "pay\n", " pay", "pay\t", "pay\u00a0", "\ufeffpay", "pay\u200b", "pay\x1a"} {
		err := plan("billing", name)
		require.ErrorIs(t, err, rename.ErrRefused)
		require.ErrorContains(t, err, strconv.Quote(name))
		require.NoError(t, plan(name, "pay"), "an earlier mistake can be undone")
	}
	require.NoError(t, plan("billing", "Send invoice to café"))

	testdb.Must(rename.Acquire(t.Context(), core.StoreOf(store).Database(), rename.Names{From: "billing", To: "pay\r"}))(t)
	require.NoError(t, plan("billing", "pay\r"), "a rename that an earlier release has begun can finish")
}
