package core

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// maxHeldBytes bounds the payloads and metadata that one call reads. The message that crosses the bound is
	// included, so a message of any size can be read.
	maxHeldBytes = 8 << 20

	// wakeLimit is how many of an entity's messages Wake looks at. The rest follow as their predecessors succeed.
	wakeLimit = 64

	heldSize = "LENGTH(payload) + LENGTH(metadata)"
)

// errDamaged marks a row that can't be decoded. It does not keep other rows from being read.
var errDamaged = errors.New("is damaged")

// RiskyReasons are those for which a retry may repeat an effect or crash the process.
var RiskyReasons = []Reason{TooOld, Unknown, Conflict, Crashing}

// ManualDueAt is the SQL for the due_at of a manual retry: the present time, mirrored at 1970. It sorts before every
// scheduled retry and every earlier manual one, and its absolute value still says when the retry was requested.
func ManualDueAt(d sqldb.Dialect) string { return mirrored(d, d.FromNow(0)) }

func mirrored(d sqldb.Dialect, at string) string { return d.FromEpoch("-" + d.Epoch(at)) }

// FirstHeld is the SQL for the id of an entity's first held message, or NULL. Handler and entity are expressions.
func FirstHeld(d sqldb.Dialect, handler, entity string) string {
	return "(SELECT b.id" + fromEntity(d, handler, entity) + " LIMIT 1)"
}

// fromEntity completes a query for an entity's held messages, in the order in which they are retried.
func fromEntity(d sqldb.Dialect, handler, entity string) string {
	// To follow the index instead of sorting the entity's messages, MySQL needs the columns that are compared with an
	// outer query in ORDER BY, and MariaDB must not have those that are compared with a parameter.
	order := "b.position, b.id"
	if entity != "?" {
		order = "b.entity, " + order
	}
	if handler != "?" {
		order = "b.consumer_name, " + order
	}
	return " FROM {held_messages} b" + d.IndexHint("held_messages_entity") +
		" WHERE b.consumer_name = " + handler + " AND b.entity = " + entity + " ORDER BY " + order
}

// dueAt is the SQL for the next attempt of a held message. NULL parks it until an operator retries it.
func (s *Store) dueAt(reason Reason, pause time.Duration) string {
	if pause < 0 || !reason.Retried() {
		return "NULL"
	}
	return s.db.Dialect.FromNow(pause)
}

// Wake ends the backoff of an entity's first held messages, once tx is committed. Parked messages stay parked.
func (tx *Tx) Wake(ctx context.Context, entity string) error {
	db := tx.store.db
	now := db.Dialect.FromNow(0)
	query := "SELECT id, due_at > " + now + fromEntity(db.Dialect, "?", "?") + " LIMIT ?" +
		locking(db, tx.store.config.Isolation)
	rows, err := tx.QueryContext(ctx, db.Bind(query),
		sqldb.EncodeKey(tx.claim.Handler), sqldb.EncodeKey(entity), wakeLimit)
	var ids []int64
	err = sqldb.EachRow(rows, err, func() error {
		var id int64
		var inBackoff sql.NullBool
		err := rows.Scan(&id, &inBackoff)
		if inBackoff.Bool {
			ids = append(ids, id)
		}
		return err
	})
	if err != nil || len(ids) == 0 {
		return err
	}
	set := "due_at = CASE WHEN due_at > " + now + " THEN " + now + " ELSE due_at END"
	_, err = tx.ExecContext(ctx, db.Bind(db.Dialect.ChangeRows("{held_messages}", "id", set)), db.Dialect.Numbers(ids))
	return err
}

// Postpone records that a held message failed again, for h.Reason and h.Error, and makes it due after pause. A negative
// pause, or a reason that is not retried, parks it until an operator retries it. A message that was woken or retried
// manually since the attempt began, took ago, stays due, unless it has now failed for one of [RiskyReasons].
func (s *Store) Postpone(ctx context.Context, h Held, took, pause time.Duration) error {
	d := s.db.Dialect
	tries := s.failed(&h, took)
	woken := "due_at > " + d.FromNow(-took) + " AND due_at <= " + d.FromNow(0)
	retried := "due_at < " + mirrored(d, d.FromNow(-took))
	due := s.dueAt(h.Reason, pause)
	if !slices.Contains(RiskyReasons, h.Reason) {
		due = "CASE WHEN " + woken + " OR " + retried + " THEN due_at ELSE " + due + " END"
	}
	return s.db.Write(ctx,
		"UPDATE {held_messages} SET attempts = ?, reason = ?, error = ?, cause = ?, tries = ?, due_at = "+due+whereHeld,
		h.whereArgs(h.Attempts+1, string(h.Reason), s.storableText(ctx, h.Error), causeOf(h), tries)...)
}

// Due returns up to limit held messages of a handler that can be retried now: of each entity only the first. It may
// read the whole backlog, so use a [DueScanner] to poll.
func (s *Store) Due(ctx context.Context, handler string, limit int) ([]Held, error) {
	return EngineOf(s).NewDueScanner(handler).Next(ctx, limit, nil)
}

// ManualRetries returns the ids of up to limit held messages whose retry an operator has requested, the latest first.
func (s Engine) ManualRetries(ctx context.Context, handler string, limit int) ([]int64, error) {
	d := s.db.Dialect
	query := "SELECT id FROM {held_messages}" + d.IndexHint("held_messages_due") +
		" WHERE consumer_name = ? AND due_at < " + d.FromEpoch("0") + " ORDER BY due_at, id LIMIT ?"
	rows, err := s.db.QueryContext(ctx, s.db.Bind(query), sqldb.EncodeKey(handler), limit)
	var ids []int64
	err = sqldb.EachRow(rows, err, func() error {
		ids = append(ids, 0)
		return rows.Scan(&ids[len(ids)-1])
	})
	return ids, err
}

// HeldOf returns the first held messages of an entity, given as it is stored, in the order in which they are to be
// retried: up to limit, and fewer if they exceed 8 MiB. It includes messages that are parked or not due.
func (s *Store) HeldOf(ctx context.Context, handler, entity string, limit int) ([]Held, error) {
	from, name := fromEntity(s.db.Dialect, "?", "?")+" LIMIT ?", sqldb.EncodeKey(handler)
	rows, err := s.db.QueryContext(ctx, s.db.Bind("SELECT "+heldSize+from), name, entity, limit)
	var fitting, bytes int64
	err = sqldb.EachRow(rows, err, func() error {
		var size int64
		err := rows.Scan(&size)
		if bytes < maxHeldBytes {
			fitting++
			bytes += size
		}
		return err
	})
	if err != nil || fitting == 0 {
		return nil, err
	}
	return s.readHeld(ctx, handler, from, name, entity, fitting)
}

// readHeld reads whole messages; from is the query after its columns. With errDamaged it returns the intact ones.
func (s *Store) readHeld(ctx context.Context, handler, from string, args ...any) ([]Held, error) {
	query := "SELECT id, message_key, entity, position, reason, error, attempts, " + s.db.Dialect.Epoch("due_at") +
		", tries, topic, uuid, metadata, payload" + from
	rows, err := s.db.QueryContext(ctx, s.db.Bind(query), args...)
	var all []Held
	var damaged []error
	err = sqldb.EachRow(rows, err, func() error {
		h := Held{Handler: handler}
		var due sql.NullInt64
		var uuid string
		var tries, metadata, payload []byte
		err := rows.Scan(&h.ID, &h.Key, &h.Entity, &h.Position, &h.Reason, &h.Error, &h.Attempts, &due,
			&tries, &h.Topic, &uuid, &metadata, &payload)
		if err != nil {
			return err
		}
		h.Parked, h.Manual = !due.Valid, due.Int64 < 0
		_ = json.Unmarshal(tries, &h.Tries) // The history is only informational.
		h.Message, err = Decode(uuid, metadata, payload)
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
