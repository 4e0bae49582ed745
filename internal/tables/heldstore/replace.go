package heldstore

import (
	"cmp"
	"context"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
)

// A conflict is a message that reuses the key of a different message, the original. If the original has had no effect,
// an operator can replace it with the conflict, which is then called the correction. The two swap ids, because ids
// order a lane: the correction is held in the original's row, and the original is kept as a skipped message. A key thus
// never has two rows that could run.

// ReplacedLane is the entity under which replaced originals are kept. They must never be restored, and
// [Candidate.checkAgainst] refuses that by this name. Each original is stored as event 1, because a restore checks only
// numbered messages.
const ReplacedLane = "ordering_replaced_by_correction"

// fromSkipped gives skipped messages the columns of held ones.
const fromSkipped = " FROM (SELECT s.*, skipped_at AS due_at FROM {skipped_messages} s) h"

// Replaced returns the replaced originals that have the given payload. It leaves out damaged ones. They are stored
// under their corrections' surrogate keys, so no index leads to them, and Key is left empty. Handler is given as it is
// stored.
func (t *Table) Replaced(ctx context.Context, handler string, payload []byte) ([]Message, error) {
	if payload == nil {
		payload = []byte{} // Nil would be NULL.
	}
	found, err := t.read(ctx, handler, fromSkipped+whereEntity+" AND payload = ?", handler, ReplacedLane, payload)
	if err != nil && !errors.Is(err, errDamaged) {
		return nil, err
	}
	for i := range found {
		found[i].Key = ""
	}
	return found, nil
}

// WithKey returns the held and skipped messages that have the given key, with their payloads. It leaves out damaged
// ones. Handler and key are given as they are stored.
func (t *Table) WithKey(ctx context.Context, handler, key string) ([]Original, error) {
	var all []Original
	for _, skipped := range []bool{false, true} {
		from := " FROM {held_messages}"
		if skipped {
			from = fromSkipped
		}
		found, err := t.read(ctx, handler, from+whereKey, handler, key)
		if err != nil && !errors.Is(err, errDamaged) {
			return nil, err
		}
		for _, h := range found {
			all = append(all, Original{Held: h, Skipped: skipped})
		}
	}
	return all, nil
}

// Replacement puts a correction in the place of its original. Both are from [Table.WithKey].
type Replacement struct {
	Original Original

	// Correction is the conflict, with the metadata, reason, error, lane and position that it is to have.
	Correction Message

	// Fingerprint is the correction's. Once it is stored with the key, a resent original counts as a conflict.
	Fingerprint []byte

	// OriginalError is the error with which the original is kept.
	OriginalError string
}

// CheckPlace returns a [SequenceError] if the correction's entity has gone past its number. It changes nothing.
func (t *Table) CheckPlace(ctx context.Context, r Replacement) error {
	if r.Correction.Position == 0 {
		return nil
	}
	c := Candidate{Identity: r.Correction.Identity, number: r.Correction.Position}
	c.handler, c.entity = r.Correction.Handler, r.Correction.Entity
	if r.Original.Held.Position > 0 {
		// Check the original instead: if skipping it has advanced the sequence, the replacement can undo that.
		c.Identity = r.Original.Held.Identity
	}
	return checkSequence(ctx, t.db, t.db, c)
}

// Replace carries out a replacement, in one transaction with its entry in the audit log. It returns [ErrChanged] if
// either message is in flight or has changed since it was read, or a [SequenceError].
func (t *Table) Replace(ctx context.Context, entry *audit.Entry, r Replacement) error {
	row := t.NewRow(ctx, r.Correction)
	_, err := entry.Change(ctx, t.db, func(tx audit.Tx) (int, error) {
		// Always lock the original first, so that of two concurrent replacements one gets both locks.
		for _, stored := range []Original{r.Original, {Held: r.Correction}} {
			if err := lockUnchanged(ctx, tx, stored); err != nil {
				return 0, err
			}
		}
		if err := r.restoreOriginal(ctx, tx); err != nil {
			return 0, err
		}
		if err := r.keepOriginal(ctx, tx); err != nil {
			return 0, err
		}
		return 1, r.moveCorrection(ctx, tx, row)
	})
	return err
}

// lockUnchanged locks a message's row, or returns [ErrChanged]. Besides the identity and the count of attempts, it
// compares handler and key, because those can change without an attempt being counted.
func lockUnchanged(ctx context.Context, tx audit.Tx, stored Original) error {
	h := stored.Held
	h.IfUnchanged = true
	query := "SELECT id FROM " + TableFor(stored.Skipped) + whereVersion(tx.DB.Dialect) +
		" AND consumer_name = ? AND message_key = ?" + skipLocked(tx.DB.Dialect)
	args := append(h.versionArgs(), h.Handler, h.Key)
	locked, err := sqldb.Column[int64](tx.QueryContext(ctx, tx.DB.Bind(query), args...))
	if err == nil && len(locked) == 0 {
		return ErrChanged
	}
	return err
}

// restoreOriginal holds a skipped original again, which rewinds its sequence.
func (r Replacement) restoreOriginal(ctx context.Context, tx audit.Tx) error {
	if !r.Original.Skipped {
		return nil
	}
	result, err := Repair{Action: Restore, Skipped: true}.Apply(ctx, tx, []Identity{r.Original.Held.Identity})
	return cmp.Or(result.Refused[r.Original.Held.ID], err)
}

// keepOriginal copies the original into [ReplacedLane], with the conflict's id and surrogate key.
func (r Replacement) keepOriginal(ctx context.Context, tx audit.Tx) error {
	keep := "INSERT INTO {skipped_messages} (" + storedColumns + ", skipped_at, action)" +
		" SELECT ?, consumer_name, ?, ?, 1, ?, ?, attempts, held_at, topic, uuid, metadata, payload, cause, tries, " +
		tx.DB.Dialect.Now() + ", ? FROM {held_messages} WHERE id = ?"
	return tx.Write(ctx, keep, r.Correction.ID, r.Correction.Key, ReplacedLane, string(Conflict), r.OriginalError,
		tx.EntryID, r.Original.Held.ID)
}

// moveCorrection overwrites the original's row, and gives its key to the correction. The row gets a new [Identity], so
// that an instance or an operator who has read the original earlier can no longer act on that row.
func (r Replacement) moveCorrection(ctx context.Context, tx audit.Tx, row Row) error {
	h, original, now := r.Correction, r.Original.Held, tx.DB.Dialect.FromNow(0)
	overwrite := "UPDATE {held_messages} SET entity = ?, position = ?, reason = ?, error = ?, cause = ?, tries = NULL," +
		" attempts = attempts + 1, held_at = " + now + ", due_at = " + now +
		", topic = ?, uuid = ?, metadata = ?, payload = ? WHERE id = ?"
	err := tx.Write(ctx, overwrite, h.Entity, h.Position, string(h.Reason), h.Error, CauseOf(h.Error),
		row.topic, row.uuid, row.metadata, row.payload, original.ID)
	if err != nil {
		return err
	}
	if err := tx.Write(ctx, "DELETE FROM {held_messages} WHERE id = ?", h.ID); err != nil {
		return err
	}
	return tx.Write(ctx, "UPDATE {processed_messages} SET fingerprint = ?"+whereKey, r.Fingerprint, h.Handler, original.Key)
}
