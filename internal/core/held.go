package core

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Reason says why a message is held.
type Reason string

// Package deduplicator says what they mean.
const (
	Failed    Reason = "failed"
	Behind    Reason = "behind"
	Missing   Reason = "predecessor_missing"
	Permanent Reason = "permanent"
	Crashing  Reason = "crashing"
	Unknown   Reason = "effect_unknown"
	NoKey     Reason = "no_key"
	NoEntity  Reason = "no_entity"
	Conflict  Reason = "conflict"
	TooOld    Reason = "too_old"
)

// Retried reports whether messages held for this reason are tried again by themselves.
func (r Reason) Retried() bool { return r == Failed || r == Behind || r == Missing }

// Held is a message that can't be processed now.
type Held struct {
	ID       int64
	Handler  string
	Key      string // as it is stored: long ones are hashed
	Topic    string // that it came from
	Entity   string // whose later events wait behind it; "" if nothing does
	Position int64  // among the held events of its entity; 0 for the order of arrival
	Reason   Reason
	Error    string // up to 1 KiB
	Attempts int    // since it is held
	Tries    []Try  // that failed: the first one and the last ten
	Message  *message.Message

	// These are set when a message is read, and ignored when it is stored.
	Parked bool // it has no next attempt and waits for an operator
	Manual bool // an operator has requested this attempt

	// IfUnchanged limits Process and updates to the row as it was read: see [ErrHeldChanged]. It is not stored.
	IfUnchanged bool

	// StartsSequence makes Hold call [Tx.StartSequence], so that later events wait for this one. It is not stored.
	StartsSequence bool
}

// Try is an attempt to handle a held message.
type Try struct {
	At    time.Time     `json:"at"`
	Took  time.Duration `json:"took,omitempty"` // 0 for the one after which it was held
	Host  string        `json:"host"`
	Error string        `json:"error"`
}

// failed adds a try that failed for h.Error.
func (s *Store) failed(h *Held, took time.Duration) (tries []byte) {
	const most = 11
	if len(h.Tries) >= most {
		h.Tries = slices.Delete(h.Tries, 1, len(h.Tries)-most+2)
	}
	h.Tries = append(h.Tries, Try{At: s.now().UTC().Truncate(time.Millisecond), Took: took, Host: s.host, Error: text.Cut(h.Error)})
	tries, _ = json.Marshal(h.Tries) // times and texts
	return tries
}

// causeOf is the same for messages that are held for the same cause.
func causeOf(h Held) string {
	sum := sha256.Sum256([]byte(text.Cause(h.Error)))
	return hex.EncodeToString(sum[:8])
}

// OwnKey returns a key for a message that has no usable one. It is the same for each
// delivery of the message; for one without a UUID it is new each time, since another
// message could have the same payload.
func OwnKey(msg *message.Message) string {
	hash := sha256.New()
	hash.Write([]byte(cmp.Or(msg.UUID, rand.Text())))
	hash.Write(msg.Payload)
	return "\x00" + hex.EncodeToString(hash.Sum(nil))
}

// Hold claims a message and stores it, in one transaction: a copy that comes later is a
// copy of it. If the claim was recorded before, it does nothing. What is retried is due
// after pause; a negative pause parks it until an operator retries it.
// With h.Key the message is held under that key, which may be recorded already. It
// returns the errors of [Store.Process].
func (s *Store) Hold(ctx context.Context, claim Claim, h Held, pause time.Duration) error {
	claim.anyAge = true
	h.Error = s.storableText(ctx, h.Error)
	row := s.newHeldRow(ctx, h)
	return s.withinSizeLimit(ctx, s.db, row, func() error {
		_, err := s.Process(ctx, claim, func(ctx context.Context, tx *Tx) error { return tx.hold(ctx, h, row, pause) })
		return err
	})
}

func (tx *Tx) hold(ctx context.Context, h Held, row heldRow, pause time.Duration) error {
	if row.key != "" { // what had recorded it may be undone, and a copy would have another effect
		if _, err := tx.insert(ctx, Claim{Handler: tx.claim.Handler, Key: row.key}); err != nil {
			return err
		}
	}
	claim := tx.claim
	claim.Key = cmp.Or(row.key, claim.Key)
	return tx.insertHeld(ctx, claim, h, row, pause)
}

// insertHeld stores a message whose claim is recorded.
func (tx *Tx) insertHeld(ctx context.Context, claim Claim, h Held, row heldRow, pause time.Duration) error {
	if h.StartsSequence && row.entity == sqldb.EncodeKey(h.Entity) { // An unstorable entity can have no sequence.
		if err := tx.StartSequence(ctx, h.Entity, h.Position); err != nil {
			return err
		}
	}
	due := tx.store.dueAt(h.Reason, pause)
	var tries []byte
	if h.Reason != Behind && h.Reason != Missing { // otherwise it was not its turn
		tries = tx.store.failed(&h, 0)
	}
	_, err := tx.ExecContext(ctx, tx.store.db.Bind("INSERT INTO {held_messages} (consumer_name, message_key, entity, position, reason, error, attempts, held_at, due_at,"+
		" topic, uuid, metadata, payload, cause, tries) VALUES (?, ?, ?, ?, ?, ?, ?, "+tx.store.db.Dialect.Now()+", "+due+", ?, ?, ?, ?, ?, ?)"),
		sqldb.EncodeKey(claim.Handler), sqldb.EncodeKey(claim.Key), row.entity, h.Position,
		string(h.Reason), h.Error, h.Attempts, row.topic, row.uuid, row.metadata, row.payload, causeOf(h), tries)
	return err
}

// OnHold reports whether a message of an entity is held. Ask after the claim: a statement
// that began before may miss what a copy's transaction has held meanwhile.
func (tx *Tx) OnHold(ctx context.Context, entity string) (held bool, err error) {
	var one int
	err = tx.QueryRowContext(ctx, tx.store.db.Bind("SELECT 1 FROM {held_messages} WHERE consumer_name = ? AND entity = ? LIMIT 1"+locking(tx.store.db, tx.store.config.Isolation)), sqldb.EncodeKey(tx.claim.Handler), sqldb.EncodeKey(entity)).Scan(&one)
	if errors.Is(err, sql.ErrNoRows) {
		return false, nil
	}
	return err == nil, err
}

// AnyOnHold is [Tx.OnHold] for several entities.
func (tx *Tx) AnyOnHold(ctx context.Context, entities []string) ([]bool, error) {
	rows := make([]sqldb.Row, len(entities))
	for i, entity := range entities {
		rows[i].Key = sqldb.EncodeKey(entity)
	}
	db := tx.store.db
	query := sqldb.Statement{Text: db.Bind("SELECT r.k FROM " + db.Dialect.From() + " WHERE" +
		" (SELECT 1 FROM {held_messages} WHERE consumer_name = ? AND entity = r.k LIMIT 1" + locking(db, tx.store.config.Isolation) + ") IS NOT NULL")}
	found, err := queryAll[string](ctx, tx.Tx, &query, db.Dialect.Rows(rows), sqldb.EncodeKey(tx.claim.Handler))
	held := make([]bool, len(entities))
	for i, row := range rows {
		held[i] = slices.Contains(found, row.Key)
	}
	return held, err
}

// locking makes a query read what is committed: under repeatable read MySQL would read the
// state of the transaction's beginning.
func locking(db *sqldb.Database, isolation sql.IsolationLevel) string {
	if db.Dialect == sqldb.MySQL && isolation != sql.LevelReadCommitted {
		return " LOCK IN SHARE MODE"
	}
	return ""
}

// Event is a message as the trail of its entity has it.
type Event struct {
	Key    string
	Entity string
	Number int64 // under Sequence
	Stale  bool  // it came too late to have an effect
}

// Trail notes that events are done, so that people can follow what happened to an entity. Those
// without one leave no trail.
func (tx *Tx) Trail(ctx context.Context, events ...Event) error {
	row, rows, args := "(?, ?, ?, ?, ?, "+tx.store.db.Dialect.Now()+")", []string(nil), []any(nil)
	for _, e := range events {
		if e.Entity != "" {
			rows = append(rows, row)
			args = append(args, sqldb.EncodeKey(e.Entity), sqldb.EncodeKey(tx.claim.Handler), sqldb.EncodeKey(e.Key), e.Number, e.Stale)
		}
	}
	if len(rows) == 0 {
		return nil
	}
	_, err := tx.ExecContext(ctx, tx.store.db.Bind("INSERT INTO {trail} (entity, consumer_name, message_key, number, stale, done_at) VALUES "+strings.Join(rows, ", ")), args...)
	return err
}

// Identify gives a message that was held without a key, an entity or a position those that it has
// now, since an option was mended. It does nothing where a copy has the key: the next try finds out.
//
// Deprecated: The engine uses RekeyHeld and MoveHeld.
func (s *Store) Identify(ctx context.Context, claim Claim, h Held) error {
	claimed, err := EngineOf(s).RekeyHeld(ctx, claim, h)
	if errors.Is(err, ErrHeldChanged) {
		return nil
	}
	if !claimed {
		return err
	}
	return EngineOf(s).MoveHeld(ctx, Held{ID: h.ID, Position: -1}, h.Entity, h.Position)
}

// Drop deletes a held message that somebody else has taken over, and its claim: it may come back.
func (s *Store) Drop(ctx context.Context, h Held) error {
	return sqldb.Retry(ctx, claimTimeout, func() error {
		return sqldb.InTx(ctx, s.db.DB, s.db.Dialect.ReadCommitted(), func(tx *sql.Tx) error {
			result, err := tx.ExecContext(ctx, s.db.Bind("DELETE FROM {held_messages}"+whereHeld), h.whereArgs()...)
			if err != nil {
				return err
			}
			if n, err := result.RowsAffected(); n == 0 || err != nil { // it is done
				return err
			}
			_, err = tx.ExecContext(ctx, s.db.Bind("DELETE FROM {processed_messages} WHERE consumer_name = ? AND message_key = ?"), sqldb.EncodeKey(h.Handler), h.Key)
			return err
		})
	})
}
