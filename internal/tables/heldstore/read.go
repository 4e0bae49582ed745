package heldstore

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// maxHeldBytes bounds the payloads and metadata that one call reads. The message that crosses the bound is
	// included, so a message of any size can be read.
	maxHeldBytes = 8 << 20

	heldSize = "LENGTH(payload) + LENGTH(metadata)"
)

// errDamaged marks a row that can't be decoded. It does not keep other rows from being read.
var errDamaged = errors.New("is damaged")

// AtLaneEnds samples a handler's held messages: it returns one from the lane whose name sorts first, and one from the
// lane whose name sorts last, if there are any.
func (t *Table) AtLaneEnds(ctx context.Context, handler string) ([]Message, error) {
	var ends []Message
	for _, order := range []string{"entity", "entity DESC"} {
		from := " FROM {held_messages} WHERE consumer_name = ? AND entity > '' ORDER BY " + order + " LIMIT 1"
		found, err := t.read(ctx, handler, from, sqldb.EncodeKey(handler))
		if err != nil && !errors.Is(err, errDamaged) {
			return nil, err
		}
		ends = append(ends, found...)
	}
	return ends, nil
}

// EachNewEvent visits, oldest first, the held messages of a handler that are known to be new events. It leaves out
// messages that are in a lane, unless withLanes is set. Visit may use the database.
func (t *Table) EachNewEvent(ctx context.Context, handler string, withLanes bool, visit func(Message) error) error {
	query := "SELECT " + IdentityColumns(t.db.Dialect) +
		" FROM {held_messages} WHERE consumer_name = ? AND reason NOT IN (?, ?, ?, ?)"
	if !withLanes {
		query += " AND entity = ''"
	}
	rows, err := t.db.QueryContext(ctx, t.db.Bind(query+" ORDER BY id"), sqldb.EncodeKey(handler),
		string(NoKey), string(NoEntity), string(Conflict), string(TooOld))
	listed, err := sqldb.Collect(rows, err, ScanIdentity)
	if err != nil {
		return err
	}
	for _, identity := range listed {
		found, err := t.read(ctx, handler, " FROM {held_messages}"+whereIdentity(t.db.Dialect), identity.identityArgs()...)
		if len(found) > 0 {
			err = visit(found[0])
		}
		if err != nil && !errors.Is(err, errDamaged) {
			return err
		}
	}
	return nil
}

// Lane returns the first held messages of an entity, given as it is stored, in the order in which they are to be
// retried: up to limit, and fewer if they exceed 8 MiB. It includes messages that are parked or not due.
func (t *Table) Lane(ctx context.Context, handler, entity string, limit int) ([]Message, error) {
	from, name := fromEntity(t.db.Dialect, "?", "?")+" LIMIT ?", sqldb.EncodeKey(handler)
	rows, err := t.db.QueryContext(ctx, t.db.Bind("SELECT "+heldSize+from), name, entity, limit)
	sizes, err := sqldb.Column[int64](rows, err)
	if err != nil || len(sizes) == 0 {
		return nil, err
	}
	var fitting, bytes int64
	for _, size := range sizes {
		if bytes < maxHeldBytes {
			fitting++
			bytes += size
		}
	}
	return t.read(ctx, handler, from, name, entity, fitting)
}

// read reads whole messages; from is the query after its columns. If some rows cannot be decoded, it returns the others
// together with errDamaged.
func (t *Table) read(ctx context.Context, handler, from string, args ...any) ([]Message, error) {
	query := "SELECT " + IdentityColumns(t.db.Dialect) + ", message_key, entity, position, reason, error, attempts, " +
		t.db.Dialect.Epoch("due_at") + ", tries, topic, uuid, metadata, payload" + from
	rows, err := t.db.QueryContext(ctx, t.db.Bind(query), args...)
	var all []Message
	var damaged []error
	err = sqldb.EachRow(rows, err, func() error {
		h := Message{Handler: handler}
		var due sql.NullInt64
		var uuid string
		var tries, metadata, payload []byte
		err := rows.Scan(&h.ID, &h.HeldAt, &h.Key, &h.Entity, &h.Position, &h.Reason, &h.Error, &h.Attempts, &due,
			&tries, &h.Topic, &uuid, &metadata, &payload)
		if err != nil {
			return err
		}
		h.Parked, h.Manual = !due.Valid, due.Int64 < 0
		_ = json.Unmarshal(tries, &h.Tries) // The history is only informational.
		h.Message, err = envelope.DecodeMessage(uuid, metadata, payload)
		if err != nil {
			damaged = append(damaged, fmt.Errorf("held message %d %w: %w", h.ID, errDamaged, err))
		} else {
			all = append(all, h)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return all, errors.Join(damaged...)
}
