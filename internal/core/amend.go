package core

import (
	"context"
	"database/sql"
	"errors"
	"maps"
	"math"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Statements that update a held message with what has been learnt since it was stored.

// ErrHeldChanged says that a held message has been retried or replaced since it was read. Nothing is durable.
var ErrHeldChanged = errors.New("deduplicator: the held message has been changed by somebody else")

// whereHeld selects the row of a held message. Each retry and replacement raises attempts, so that is its version.
const whereHeld = " WHERE id = ? AND attempts BETWEEN ? AND ?"

// whereArgs appends the arguments of whereHeld to those of the statement before it.
func (h Held) whereArgs(args ...any) []any {
	if h.IfUnchanged {
		return append(args, h.ID, h.Attempts, h.Attempts)
	}
	return append(args, h.ID, math.MinInt32, math.MaxInt32)
}

// whyNotTaken tells a held message that is gone from one that has changed.
func (tx *Tx) whyNotTaken(ctx context.Context) error {
	var exists bool
	query := tx.store.db.Bind("SELECT EXISTS (SELECT 1 FROM {held_messages} WHERE id = ?)")
	if err := tx.QueryRowContext(ctx, query, tx.claim.Held.ID).Scan(&exists); err != nil {
		return tx.store.unavailable(ctx, err)
	}
	if exists {
		return ErrHeldChanged
	}
	return errDuplicate
}

// RekeyHeld claims a key for a held message. It reports false if a duplicate has the key.
func (s Engine) RekeyHeld(ctx context.Context, claim Claim, h Held) (claimed bool, err error) {
	query, key := s.db.Bind("UPDATE {held_messages} SET message_key = ? WHERE id = ?"), sqldb.EncodeKey(claim.Key)
	if h.claimed(claim.Key) {
		_, err := s.db.ExecContext(ctx, query, key, h.ID)
		return err == nil, err
	}
	claim.Held, claim.anyAge = nil, true
	return s.Process(ctx, claim, func(ctx context.Context, tx *Tx) error {
		if err := requireRow(tx.ExecContext(ctx, query, key, h.ID)); err != nil {
			return err
		}
		return tx.releaseProvisionalKey(ctx, h)
	})
}

// releaseProvisionalKey deletes the key under which h was held, if the transaction's claim replaces it.
func (tx *Tx) releaseProvisionalKey(ctx context.Context, h Held) error {
	if !tx.claim.HeldProvisionally || h.claimed(tx.claim.Key) {
		return nil
	}
	query := tx.store.db.Bind("DELETE FROM {processed_messages}" + whereKey)
	_, err := tx.ExecContext(ctx, query, sqldb.EncodeKey(tx.claim.Handler), h.Key)
	return err
}

func requireRow(result sql.Result, err error) error {
	if err != nil {
		return err
	}
	if rows, err := result.RowsAffected(); err != nil || rows > 0 {
		return err
	}
	return ErrHeldChanged
}

// AnnotateHeld sets metadata fields of a held message.
func (s Engine) AnnotateHeld(ctx context.Context, h Held, fields message.Metadata) error {
	annotated := message.NewMessage(h.Message.UUID, h.Message.Payload)
	maps.Copy(annotated.Metadata, h.Message.Metadata)
	maps.Copy(annotated.Metadata, fields)
	if maps.Equal(annotated.Metadata, h.Message.Metadata) {
		return nil
	}
	row := s.newHeldRow(ctx, Held{Message: annotated})
	return s.db.Write(ctx, "UPDATE {held_messages} SET metadata = ?"+whereHeld, h.whereArgs(row.metadata)...)
}

// SetFingerprint replaces the fingerprint of a claim that is recorded.
func (tx *Tx) SetFingerprint(ctx context.Context, claim Claim) error {
	query := "UPDATE {processed_messages} SET fingerprint = ? WHERE consumer_name = ? AND message_key = ?"
	_, err := tx.ExecContext(ctx, tx.store.db.Bind(query),
		claim.Fingerprint, sqldb.EncodeKey(claim.Handler), sqldb.EncodeKey(claim.Key))
	return err
}

// ClaimAlias records a second key for the transaction's message. It reports whether a duplicate has recorded it before.
func (tx *Tx) ClaimAlias(ctx context.Context, claim Claim) (isDuplicate bool, err error) {
	isNew, err := tx.insert(ctx, claim)
	if isNew || err != nil {
		return false, err
	}
	isDuplicate, err = tx.store.recorded(ctx, tx.Tx, claim)
	if errors.Is(err, ErrConflict) { // It belongs to another message, and this one has a key of its own.
		return false, nil
	}
	return isDuplicate, err
}

// Original is the held or skipped message that has recorded a key. Its payload is not read.
type Original struct {
	Held    Held
	Skipped bool
}

// Originals returns the held and skipped messages that have the keys of claims, which belong to one handler.
func (s Engine) Originals(ctx context.Context, claims []Claim) ([]Original, error) {
	const columns = "id, topic, reason, error, attempts, metadata"
	d, handler := s.db.Dialect, sqldb.EncodeKey(claims[0].Handler)
	query := d.Find("0 AS skipped, "+columns, "{held_messages}", "message_key") + " UNION ALL " +
		d.Find("1 AS skipped, "+columns, "{skipped_messages}", "message_key")
	keys := d.Rows(rowsOf(claims))
	rows, err := s.db.QueryContext(ctx, s.db.Bind(query), keys, handler, keys, handler)
	var originals []Original
	err = sqldb.EachRow(rows, err, func() error {
		var o Original
		var metadata []byte
		h := &o.Held
		err := rows.Scan(&o.Skipped, &h.ID, &h.Topic, &h.Reason, &h.Error, &h.Attempts, &metadata)
		h.Message, _ = Decode("", metadata, nil) // Damaged metadata reads as none.
		originals = append(originals, o)
		return err
	})
	return originals, err
}

// ReplaceOriginal stores h instead of original. A held original keeps its place in the order and becomes due.
// A skipped one is held again.
func (s Engine) ReplaceOriginal(ctx context.Context, claim Claim, original Original, h Held) error {
	row, id := s.newHeldRow(ctx, h), original.Held.ID
	if !original.Skipped {
		return requireRow(s.db.ExecContext(ctx, s.db.Bind("UPDATE {held_messages} SET uuid = ?, metadata = ?, payload = ?,"+
			" position = CASE WHEN entity = '' THEN ? ELSE position END, entity = CASE WHEN entity = '' THEN ? ELSE entity END,"+
			" reason = ?, error = ?, cause = ?, attempts = attempts + 1,"+
			" due_at = "+s.dueAt(h.Reason, 0)+" WHERE id = ? AND attempts = ?"),
			row.uuid, row.metadata, row.payload, h.Position, row.entity, string(h.Reason), h.Error, causeOf(h),
			id, original.Held.Attempts))
	}
	return sqldb.InTx(ctx, s.db.DB, s.db.Dialect.ReadCommitted(), func(sqlTx *sql.Tx) error {
		if err := requireRow(sqlTx.ExecContext(ctx, s.db.Bind("DELETE FROM {skipped_messages} WHERE id = ?"), id)); err != nil {
			return err
		}
		return (&Tx{Tx: sqlTx, store: s.Store}).insertHeld(ctx, claim, h, row, 0)
	})
}
