package heldstore_test

import (
	"database/sql"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// A connection keeps the plan that it has made for the empty table until autovacuum analyzes that.
func TestHoldCheckReadsNoOtherLanesOnceTheFirstMessagesAreHeld(t *testing.T) {
	t.Parallel()
	for name, waiters := range map[string][]heldstore.Waiter{
		"single": {{Entity: "a", PartitionLane: "p"}},
		"group":  {{Entity: "a", PartitionLane: "p"}, {Entity: "b"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := testdb.Open(t, testdb.PGX)
			table := core.StoreOf(testdb.Must(deduplicator.Open(t.Context(), db))(t)).Held()
			testdb.NoError(t, sqldb.InTx(t.Context(), db, nil, func(tx *sql.Tx) error {
				check := func() { testdb.Must(table.In(tx, "stock").LaneStates(t.Context(), waiters))(t) }
				testdb.Must(tx.ExecContext(t.Context(), "SET LOCAL plan_cache_mode = force_generic_plan"))(t)
				check()
				testdb.Must(tx.ExecContext(t.Context(), `INSERT INTO held_messages
					(consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid, metadata, payload, cause)
					SELECT 'stock', i, i, 0, 'failed', '', 0, now(), '', '', '', '', '' FROM generate_series(1, 500) i`))(t)
				check()

				var read int
				err := tx.QueryRowContext(t.Context(), `SELECT pg_stat_get_xact_tuples_returned('held_messages'::regclass) +
					SUM(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = 'held_messages'::regclass`).Scan(&read)
				if read > 0 {
					t.Errorf("the check of empty lanes has read %d rows", read)
				}
				return err
			}))
		})
	}
}
