package core_test

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// With a retention, the index of ages also begins with the handler. PostgreSQL expects no rows there for a handler that
// its statistics lack.
func TestDuplicateOfANewHandlerIsFoundByItsKey(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("the coordinator has no statistics of the workers' tables")
	}
	db := testdb.Open(t, testdb.PGX)
	if count(t, db, "SHOW server_version_num") < 150000 {
		t.Skip("row counters can be flushed only from PostgreSQL 15 on")
	}
	db.SetMaxOpenConns(1)
	store := open(t, db, deduplicator.Retention(day))
	const insert = "INSERT INTO processed_messages (consumer_name, message_key)" +
		" SELECT $1::text, lpad(i::text, 36, '0') FROM generate_series(1, $2::int) i"
	exec(t, db, "ALTER TABLE processed_messages SET (autovacuum_enabled = false)")
	exec(t, db, insert, "old", 20_000)
	exec(t, db, "ANALYZE processed_messages")
	exec(t, db, insert, "new", 1000)

	claim := core.Claim{Handler: "new", Key: strings.Repeat("0", 33) + "999"}
	require.False(t, must(core.StoreOf(store).Process(t.Context(), claim, nothing))(t), "the message is no duplicate")
	require.Equal(t, []bool{true}, must(core.StoreOf(store).Recorded(t.Context(), []core.Claim{claim}))(t))
	exec(t, db, "SELECT pg_stat_force_next_flush()")
	require.Less(t, count(t, db, `SELECT pg_stat_get_tuples_returned('processed_messages'::regclass) +
		SUM(pg_stat_get_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = 'processed_messages'::regclass`), 10)
}

func TestKeysOfAGroupAreFoundByKeyOnSQLite(t *testing.T) {
	t.Parallel()
	plain, lookup := testdb.Open(t, testdb.SQLite), ""
	store := open(t, testdb.Hook(t, plain, func(_ context.Context, e sqlhook.Event) error {
		if strings.Contains(e.Query, "json_each") {
			lookup = e.Query
		}
		return nil
	}), deduplicator.Retention(day))
	must(core.StoreOf(store).Recorded(t.Context(), []core.Claim{claimOf("a"), claimOf("b")}))(t)

	rows, err := plain.QueryContext(t.Context(), "EXPLAIN QUERY PLAN "+lookup, "[]", "stock")
	plan := must(sqldb.Collect(rows, err, func(scan sqldb.Scan) (step string, err error) {
		err = scan(new(int), new(int), new(int), &step)
		return step, err
	}))(t)
	require.Regexp(t, `SEARCH processed_messages .*message_key=\?`, strings.Join(plan, "\n"))
}
