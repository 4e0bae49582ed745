package core

import (
	"context"
	"database/sql"
	"errors"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Statements about the order of held messages. A lane is a value of the column entity.

// OccupiedLanes returns those of lanes that have a held message. Ask after the claim: a statement that began earlier
// may miss what a duplicate's transaction has held meanwhile.
func (tx *Tx) OccupiedLanes(ctx context.Context, lanes []string) (occupied map[string]bool, err error) {
	found := make([]bool, len(lanes))
	switch len(lanes) {
	case 1:
		found[0], err = tx.OnHold(ctx, lanes[0])
	case 2: // A single message has two, and this is faster than passing a list.
		exists := "EXISTS (SELECT 1" + tx.store.ofLane("") + ")"
		handler := sqldb.EncodeKey(tx.claim.Handler)
		err = tx.QueryRowContext(ctx, tx.store.db.Bind("SELECT "+exists+", "+exists),
			handler, sqldb.EncodeKey(lanes[0]), handler, sqldb.EncodeKey(lanes[1])).Scan(&found[0], &found[1])
	default:
		found, err = tx.AnyOnHold(ctx, lanes)
	}
	if err != nil || !slices.Contains(found, true) {
		return nil, err
	}
	occupied = map[string]bool{}
	for i, lane := range lanes {
		occupied[lane] = found[i]
	}
	return occupied, nil
}

// ofLane completes a query for one committed row of a lane. Its arguments are handler and lane.
func (s *Store) ofLane(rest string) string {
	return " FROM {held_messages}" + s.db.Dialect.IndexHint("held_messages_entity") +
		" WHERE consumer_name = ? AND entity = ?" + rest + " LIMIT 1" + locking(s.db, s.config.Isolation)
}

// HeldBefore reports whether a lane has a message that was held before the one with id.
func (tx *Tx) HeldBefore(ctx context.Context, lane string, id int64) (found bool, err error) {
	query := tx.store.db.Bind("SELECT EXISTS (SELECT 1" + tx.store.ofLane(" AND id < ?") + ")")
	err = tx.QueryRowContext(ctx, query, sqldb.EncodeKey(tx.claim.Handler), sqldb.EncodeKey(lane), id).Scan(&found)
	return found, err
}

// LaneEnd returns the position of the last message in a lane, if there is one.
func (s *Store) LaneEnd(ctx context.Context, handler, lane string) (position int64, occupied bool, err error) {
	if !s.canStore(ctx, sqldb.EncodeKey(lane)) {
		return 0, false, nil
	}
	return s.laneEnd(ctx, s.db, handler, lane)
}

func (s *Store) laneEnd(ctx context.Context, db rowQuerier, handler, lane string) (int64, bool, error) {
	var position sql.NullInt64
	query := s.db.Bind("SELECT (SELECT position" + s.ofLane(" ORDER BY position DESC") + ")")
	err := db.QueryRowContext(ctx, query, sqldb.EncodeKey(handler), sqldb.EncodeKey(lane)).Scan(&position)
	return position.Int64, position.Valid, err
}

// HoldLast stores a message that tx has claimed at the end of its lane, which may have positions from Sequence.
func (tx *Tx) HoldLast(ctx context.Context, claim Claim, h Held) (err error) {
	h.Position, _, err = tx.store.laneEnd(ctx, tx.Tx, claim.Handler, h.Entity)
	if err != nil {
		return err
	}
	row := tx.store.newHeldRow(ctx, h)
	return tx.store.withinSizeLimit(ctx, tx.Tx, row, func() error { return tx.insertHeld(ctx, claim, h, row, 0) })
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
func (s *Store) MoveHeld(ctx context.Context, h Held, lane string, position int64) error {
	lane = sqldb.EncodeKey(lane)
	if lane == h.Entity && position == h.Position || !s.canStore(ctx, lane) {
		return nil
	}
	return s.db.Write(ctx, "UPDATE {held_messages} SET entity = ?, position = ?"+whereHeld, h.whereArgs(lane, position)...)
}

// HeldAtEnds returns the first message of a handler's first lane and the last of its last lane, if there are any.
func (s *Store) HeldAtEnds(ctx context.Context, handler string) ([]Held, error) {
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
func (s *Store) EachHeld(ctx context.Context, handler string, withLanes bool, visit func(Held) error) error {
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
