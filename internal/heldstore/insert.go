package heldstore

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Insert stores a message under a key that is claimed. Row is from [Table.NewRow]. If its reason is retried, the
// message is due after pause; a negative pause parks it.
func (tx Tx) Insert(ctx context.Context, key string, h Message, row Row, pause time.Duration) error {
	if h.StartsSequence && row.entity == sqldb.EncodeKey(h.Entity) { // An unstorable entity can have no sequence.
		if err := tx.StartSequence(ctx, h.Entity, h.Position); err != nil {
			return err
		}
	}
	var tries []byte
	if !h.Reason.OutOfTurn() {
		tries = tx.table.triesAfterFailure(h, 0)
	}
	db := tx.table.db
	query := "INSERT INTO {held_messages} (consumer_name, message_key, entity, position, reason, error, attempts," +
		" held_at, due_at, topic, uuid, metadata, payload, cause, tries) VALUES (?, ?, ?, ?, ?, ?, ?, " +
		db.Dialect.Now() + ", " + tx.table.dueAt(h.Reason, pause) + ", ?, ?, ?, ?, ?, ?)"
	_, err := tx.ExecContext(ctx, db.Bind(query), sqldb.EncodeKey(tx.handler), sqldb.EncodeKey(key), row.entity,
		h.Position, string(h.Reason), h.Error, h.Attempts, row.topic, row.uuid, row.metadata, row.payload,
		CauseOf(h.Error), tries)
	return err
}
