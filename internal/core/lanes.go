package core

import (
	"cmp"
	"context"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Statements about the order of held messages. A lane is a value of the column entity.

// LaneState is what may block a message. The zero value means that nothing does.
type LaneState struct {
	Entity    bool // The lane of its entity has messages.
	Partition bool // The lane of its partition key has messages.
	Linked    bool // Its entity is linked to other lanes, which [Tx.PlaceOf] looks at.
}

// LaneStates returns the state for each waiter, in one statement. Ask after the claim: a statement that began earlier
// may miss what a duplicate's transaction has held meanwhile.
func (tx *Tx) LaneStates(ctx context.Context, waiters []Waiter) ([]LaneState, error) {
	s, handler := tx.store, sqldb.EncodeKey(tx.claim.Handler)
	states := make([]LaneState, len(waiters))
	if len(waiters) == 1 { // This is faster than passing a list.
		w, state, entity := waiters[0], &states[0], sqldb.EncodeKey(waiters[0].Entity)
		query := s.db.Bind("SELECT " + s.isOccupied("?") + ", " + s.isLinked("?") + ", " + s.isOccupied("?"))
		err := tx.QueryRowContext(ctx, query, handler, cmp.Or(w.PartitionLane, entity), handler, entity, handler, entity).
			Scan(&state.Partition, &state.Linked, &state.Entity)
		state.Partition = state.Partition && w.PartitionLane != ""
		return states, err
	}

	// Each row has the number of its waiter, negated for a partition key.
	lanes := make([]sqldb.Row, 0, 2*len(waiters))
	for i, w := range waiters {
		lanes = append(lanes, sqldb.Row{Key: sqldb.EncodeKey(w.Entity), Number: int64(i + 1)})
		if w.PartitionLane != "" {
			lanes = append(lanes, sqldb.Row{Key: w.PartitionLane, Number: -int64(i + 1)})
		}
	}
	linked := "(r.n > 0 AND " + s.isLinked("r.k") + ")"
	query := "SELECT r.n, " + s.isOccupied("r.k") + ", " + linked + " FROM " + s.db.Dialect.From() +
		" WHERE " + s.isOccupied("r.k") + " OR " + linked
	rows, err := tx.QueryContext(ctx, s.db.Bind(query), handler, handler, s.db.Dialect.Rows(lanes), handler, handler)
	return states, sqldb.EachRow(rows, err, func() error {
		var number int
		var occupied, linked bool
		if err := rows.Scan(&number, &occupied, &linked); err != nil {
			return err
		}
		if number < 0 {
			states[-number-1].Partition = occupied
		} else {
			states[number-1].Entity, states[number-1].Linked = occupied, linked
		}
		return nil
	})
}

// ofLane completes a query for one committed row of a lane, which is an expression. The handler is a parameter.
func (s *Store) ofLane(lane, rest string) string {
	return " FROM {held_messages}" + s.db.Dialect.IndexHint("held_messages_entity") +
		" WHERE consumer_name = ? AND entity = " + lane + rest + " LIMIT 1" + locking(s.db, s.config.Isolation)
}

// isOccupied is the SQL for whether a lane has messages. With EXISTS, PostgreSQL might hash the whole table.
func (s *Store) isOccupied(lane string) string {
	return "(SELECT 1" + s.ofLane(lane, "") + ") IS NOT NULL"
}

// isLinked is the SQL for whether an entity has links. It has the same parameters without the table of links.
func (s *Store) isLinked(entity string) string {
	if s.SchemaStep() < linksStep {
		return "(SELECT 1" + s.ofLane(entity, " AND 1 = 0") + ") IS NOT NULL"
	}
	return "(SELECT 1 FROM {entity_lanes} WHERE consumer_name = ? AND entity = " + entity + " LIMIT 1" +
		locking(s.db, s.config.Isolation) + ") IS NOT NULL"
}

// takeOverKey deletes a duplicate that waits behind the transaction's held message, and reports whether there was one.
// That happens if the key could not be read when the message was held. Dropping the earlier of the two instead would
// let the events between them overtake it.
func (tx *Tx) takeOverKey(ctx context.Context) (bool, error) {
	held := tx.claim.Held
	if held.Entity == "" {
		return false, nil
	}
	query := tx.store.db.Bind("DELETE FROM {held_messages}" + whereKey + " AND id > ? AND reason = ?")
	err := requireRow(tx.ExecContext(ctx, query, append(tx.claim.args(), held.ID, string(Behind))...))
	if errors.Is(err, ErrHeldChanged) {
		return false, nil
	}
	if err == nil {
		_, err = tx.ExecContext(ctx, tx.store.claims.renew, tx.tagged(tx.claim.args())...)
	}
	return err == nil, err
}

// MoveHeld puts a held message into another lane, or into none.
func (s Engine) MoveHeld(ctx context.Context, h Held, lane string, position int64) error {
	lane = sqldb.EncodeKey(lane)
	if lane == h.Entity && position == h.Position || !s.canStore(ctx, lane) {
		return nil
	}
	return s.db.Write(ctx, "UPDATE {held_messages} SET entity = ?, position = ?"+whereHeld, h.whereArgs(lane, position)...)
}

// HeldAtEnds returns the first message of a handler's first lane and the last of its last lane, if there are any.
func (s Engine) HeldAtEnds(ctx context.Context, handler string) ([]Held, error) {
	var ends []Held
	for _, order := range []string{"entity", "entity DESC"} {
		from := " FROM {held_messages} WHERE consumer_name = ? AND entity > '' ORDER BY " + order + " LIMIT 1"
		found, err := s.readHeld(ctx, handler, from, sqldb.EncodeKey(handler))
		if err != nil && !errors.Is(err, errDamaged) {
			return nil, err
		}
		ends = append(ends, found...)
	}
	return ends, nil
}

// EachHeld visits, oldest first, the held messages of a handler that are new events and in no lane, or in any lane
// too if withLanes is set. Visit may use the database.
func (s Engine) EachHeld(ctx context.Context, handler string, withLanes bool, visit func(Held) error) error {
	query := "SELECT id FROM {held_messages} WHERE consumer_name = ? AND reason NOT IN (?, ?, ?, ?)"
	if !withLanes {
		query += " AND entity = ''"
	}
	rows, err := s.db.QueryContext(ctx, s.db.Bind(query+" ORDER BY id"), sqldb.EncodeKey(handler),
		string(NoKey), string(NoEntity), string(Conflict), string(TooOld))
	var ids []int64
	err = sqldb.EachRow(rows, err, func() error {
		ids = append(ids, 0)
		return rows.Scan(&ids[len(ids)-1])
	})
	if err != nil {
		return err
	}
	for _, id := range ids {
		found, err := s.readHeld(ctx, handler, " FROM {held_messages} WHERE id = ?", id)
		if len(found) > 0 {
			err = visit(found[0])
		}
		if err != nil && !errors.Is(err, errDamaged) {
			return err
		}
	}
	return nil
}
