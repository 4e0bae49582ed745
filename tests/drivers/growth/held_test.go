package growth_test

import (
	"database/sql"
	"fmt"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// placeAnOlderMessage looks for the place of a held message that is older than all those of its entity.
func placeAnOlderMessage(r *rig) {
	backlog := rows{handler: "'stock'", entity: "'" + r.name + "'", prefix: r.name, age: time.Hour}
	r.filled.insert(r.T, "held_messages", backlog.numbered(1, r.filled.size/10))
	waiter := heldstore.Waiter{Entity: r.name, ID: 1}
	require.Zero(r, must(core.StoreOf(r.store).Held().ReservePlace(r.Context(), handler, waiter))(r))
}

// workOnALongLane runs the statements for held messages that the plugin needs only after a crash, a race or a repeated
// failure. It calls them itself, because events cannot reach them reliably. All messages of the lane are due.
func workOnALongLane(r *rig) {
	ctx, engine, lane := r.Context(), core.StoreOf(r.store), r.name
	held := engine.Held()
	backlog := rows{handler: "'stock'", entity: "'" + lane + "'", prefix: lane, age: time.Hour}
	r.filled.insert(r.T, "held_messages", backlog.numbered(1, r.filled.size/5))
	testdb.Exec(r, r.filled.db, "UPDATE held_messages SET reason = 'behind', due_at = held_at WHERE entity = '"+lane+"'")
	defer testdb.Exec(r, r.filled.db, "DELETE FROM held_messages WHERE entity = '"+lane+"'")

	scanner := held.NewDueScanner(handler)
	for entity := range entities {
		require.Len(r, must(scanner.Next(ctx, 1, nil))(r), 1, "due messages")
		front := must(held.Lane(ctx, handler, lane, 3))(r)
		first, ids := front[0], []int64{front[0].ID, front[1].ID, front[2].ID}
		late := heldstore.Message{Entity: fmt.Sprint(lane, entity), Reason: heldstore.Behind, Message: r.event(entity, 1)}
		r.inTx(func(sqlTx *sql.Tx) error {
			tx := held.In(sqlTx, handler)
			testdb.NoError(r, tx.TakeAll(ctx, ids))
			testdb.NoError(r, tx.CheckFront(ctx, []*heldstore.Message{&front[0], &front[1], &front[2]}))
			testdb.NoError(r, tx.PutBack(ctx, ids))
			require.True(r, must(tx.Exists(ctx, first))(r))
			require.False(r, must(tx.DeleteDuplicateBehind(ctx, first, first.Key))(r))
			testdb.NoError(r, tx.HoldLast(ctx, "duplicate", late, lane))
			require.True(r, must(tx.DeleteDuplicateBehind(ctx, first, "duplicate"))(r))
			testdb.NoError(r, tx.StartSequence(ctx, lane, 5))
			return tx.HoldLast(ctx, late.Message.UUID, late, lane)
		})
		linked := must(held.ReservePlace(ctx, handler, heldstore.Waiter{Entity: late.Entity}))(r)
		require.Equal(r, lane, linked.Lane)

		require.True(r, must(held.Rekey(ctx, r.db, first, first.Key+"/rekeyed"))(r))
		testdb.NoError(r, held.Annotate(ctx, first, map[string]string{"seen": "yes"}))
		testdb.NoError(r, held.Move(ctx, first, lane, first.Position))
		testdb.NoError(r, held.Reschedule(ctx, first, time.Hour))
		testdb.NoError(r, held.Postpone(ctx, first, 0, time.Hour))
		require.Empty(r, must(held.ManualRetries(ctx, handler, 10))(r))

		claim := core.Claim{Handler: handler, Key: first.Key}
		testdb.NoError(r, engine.MarkSuspect(ctx, claim))
		require.Equal(r, 1, must(engine.Crashes(ctx, claim))(r))
		testdb.NoError(r, core.StoreOf(r.store).Clear(ctx, claim))

		r.inTx(func(sqlTx *sql.Tx) error {
			tx := held.In(sqlTx, handler)
			testdb.NoError(r, tx.Wake(ctx, lane))
			require.True(r, must(tx.Delete(ctx, first))(r))
			return tx.RemoveAll(ctx, ids[1:])
		})
	}
}
