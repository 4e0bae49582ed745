package accounting_test

import (
	"fmt"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// shards is the most that a printed set-up has.
const shards = 8

// checkOrder requires that each order's events have run in the order of sending, except those that were poisoned. The
// effects cannot show that for stale events. So it reads the recorded keys, in the order of their transactions' ids.
func (t *trial) checkOrder() {
	ids := column[int](t, "SELECT message_key FROM processed_messages ORDER BY age(xmin) DESC")
	require.Len(t, ids, len(t.traffic), "recorded keys")
	newest, overtaken := map[int]int{}, 0
	for _, id := range ids {
		e := t.traffic[id-1]
		if id < newest[e.order] {
			require.True(t, e.isBad(), "event %d has overtaken %+v, which was not poisoned", newest[e.order], e)
			overtaken++
		}
		newest[e.order] = max(newest[e.order], id)
	}
	t.Logf("%d events have run out of their entity's order, all after being poisoned", overtaken)
}

// whileEntitiesRunInParallel sends events of new orders, and calls interrupt when more of their transactions are open
// than there are shards. So a test cannot pass while Concurrency has no effect.
func (t *trial) whileEntitiesRunInParallel(interrupt func()) {
	t.awaitEffects(t.traffic.predict(t.protection.rule))
	var events []event
	lastOrder := -1 - len(t.traffic) // Only these orders are negative.
	for version := range 2 {
		for i := range 4 * shards {
			events = append(events, t.traffic.add(lastOrder-i, version+1, healthy))
		}
	}
	lock := must(t.db.BeginTx(t.Context(), nil))(t)
	must(lock.ExecContext(t.Context(), "LOCK TABLE effects"))(t)
	t.send(events...)
	t.await(func() error {
		open := testdb.Count(t, t.db, waitingHandlers)
		if open <= shards {
			return fmt.Errorf("no more than %d events run at once", shards)
		}
		t.Logf("%d events run at once", open)
		return nil
	})
	interrupt()
	require.NoError(t, lock.Rollback())
}
