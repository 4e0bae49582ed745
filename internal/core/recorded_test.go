package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// A connection keeps the plan that it has made for the empty table until autovacuum analyzes that.
func TestDuplicateReadsNoOtherHeldMessagesAfterABurst(t *testing.T) {
	t.Parallel()
	for name, statement := range map[string]string{"new table": "SELECT 1", "vacuumed table": "VACUUM ANALYZE held_messages"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := testdb.Create(t, testdb.PGX).With(t, "plan_cache_mode", "force_generic_plan").Open(t)
			if count(t, db, "SHOW server_version_num") < 150000 {
				t.Skip("row counters can be flushed only from PostgreSQL 15 on")
			}
			store, claim := core.StoreOf(open(t, db)), claimOf("1")
			db.SetMaxOpenConns(1)
			exec(t, db, "ALTER TABLE held_messages SET (autovacuum_enabled = false)")
			exec(t, db, statement)
			deliver := func() (isNew bool) {
				isNew = must(store.Process(t.Context(), claim, nothing))(t)
				must(store.Originals(t.Context(), []core.Claim{claim}))(t)
				return isNew
			}
			deliver()
			deliver()
			exec(t, db, `INSERT INTO held_messages
				(consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid, metadata, payload)
				SELECT $1, 'k' || i, '', 0, 'failed', '', 0, now(), '', '', '', '' FROM generate_series(1, 500) i`, claim.Handler)
			require.False(t, deliver(), "the message is no duplicate")
			exec(t, db, "SELECT pg_stat_force_next_flush()")
			testdb.Want(t, db, 0, `SELECT pg_stat_get_tuples_returned('held_messages'::regclass) +
				SUM(pg_stat_get_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = 'held_messages'::regclass`)
		})
	}
}
