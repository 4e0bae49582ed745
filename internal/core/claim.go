package core

import (
	"bytes"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/legacy"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Claim says which message is to have its effect, and for which handler.
type Claim struct {
	// Handler is the scope of the key: each handler handles a message once.
	Handler string

	// Key identifies the message. Keys are compared byte for byte and may have any length.
	Key string

	// Fingerprint identifies the content, so that the same key with other content is
	// noticed: up to 255 bytes. Nil switches the check off.
	Fingerprint []byte

	// Published is when the message was first published; zero if that is not known. Only a
	// store with a Retention looks at it.
	Published time.Time

	// Held is the held message that is tried again; nil for one that comes from a broker.
	Held *Held

	// CheckAge checks Published although Held is set: the message was held before its age could be checked.
	CheckAge bool

	// Guarded claims the message and asks its guard in one statement: see [Store.Guarded]. GuardArgs are for the guard's
	// part. If it changes no row, the message is claimed again without it, and the guard is asked as otherwise.
	Guarded   *sqldb.Statement
	GuardArgs []any

	anyAge bool // it is to be held
}

// claimTimeout is how long a claim waits for another transaction that has the key.
const claimTimeout = 5 * time.Second

// poolTimeout is how long a transaction waits for a connection.
const poolTimeout = 30 * time.Second

// txRetries is how often work runs again after a deadlock or serialization failure.
const txRetries = 10

type claimQueries struct {
	insert    sqldb.Statement
	text      string // of it, not yet bound
	unbounded bool   // the server does not bound the insert's wait for a copy
	stored    string
	take      string // a held message; it is deleted last, since a handler can end the transaction itself
	done      string
	renew     string
}

// skipKnown ends an insert of keys on PostgreSQL and SQLite. It names the primary key, so that a table without one is an error.
func (s server) skipKnown() string {
	if s.ring { // only the partitions have one, and findRing has seen them
		return " ON CONFLICT DO NOTHING"
	}
	return " ON CONFLICT (consumer_name, message_key) DO NOTHING"
}

func newClaimQueries(db *sqldb.Database, server server, isolation sql.IsolationLevel) claimQueries {
	insert := "INSERT INTO {processed_messages} (consumer_name, message_key, fingerprint, processed_at) VALUES (?, ?, ?, " + db.Dialect.Now() + ")"
	switch db.Dialect {
	case sqldb.MySQL:
		// The update changes the row, so that the count is 1 for a new key and 2 for a known
		// one, with clientFoundRows and without (MySQL manual, "INSERT ... ON DUPLICATE KEY
		// UPDATE"). The caller rolls it back.
		insert += " ON DUPLICATE KEY UPDATE processed_at = processed_at + INTERVAL 1 SECOND"
		if server.mariaDB {
			insert = "SET STATEMENT innodb_lock_wait_timeout = " + strconv.Itoa(int(claimTimeout/time.Second)) + " FOR " + insert
		}
	default:
		insert += server.skipKnown()
	}
	q := claimQueries{
		text: insert,
		// MySQL's SET_VAR hint does not apply to innodb_lock_wait_timeout, and a lock_timeout
		// for this statement alone costs PostgreSQL 20 µs: the context bounds the wait there.
		unbounded: db.Dialect != sqldb.SQLite && !server.mariaDB && (server.lockWait == 0 || server.lockWait > claimTimeout),
		stored:    db.Bind("SELECT fingerprint FROM {processed_messages} WHERE consumer_name = ? AND message_key = ?"),
		take:      db.Bind("UPDATE {held_messages} SET attempts = attempts + 1, due_at = NULL WHERE id = ?"),
		done:      db.Bind("DELETE FROM {held_messages} WHERE id = ?"),
		renew:     db.Bind("UPDATE {processed_messages} SET processed_at = " + db.Dialect.Now() + " WHERE consumer_name = ? AND message_key = ?"),
	}
	q.insert.Text = db.Bind(insert)
	return q
}

// Process runs work in a transaction that also records the claim. It reports false if the
// claim was recorded before: the message is a copy, and work is not called. It also reports
// false where the answer to the commit was lost and the claim is recorded: then nobody knows
// whether by this transaction or by that of a copy.
//
// After a deadlock or a serialization failure work runs again in a new transaction, and once after
// a commit that failed. So it must not keep state from one call to the next. The context that it
// gets carries the transaction. Work must not end the transaction.
//
// When Process returns an error nothing is durable, except for [ErrOutcomeUnknown] and
// [ErrTxEnded]. An error of work comes back as it was. Others are [ErrConflict], [ErrTooOld]
// and [ErrUnavailable]. A panic of work rolls back and goes on.
func (s *Store) Process(ctx context.Context, claim Claim, work func(ctx context.Context, tx *Tx) error) (isNew bool, err error) {
	started := time.Now()
	pauses := sqldb.Pauses()
	for retries := 0; ; retries++ {
		isNew, err = s.attempt(ctx, claim, work)
		sqldb.LeaveReadOnly(ctx, s.db.DB, err)
		if errors.Is(err, errNotAdmitted) {
			claim.Guarded = nil
			isNew, err = s.attempt(ctx, claim, work)
		}
		busy := errors.Is(err, errBusy)
		failed := errors.Is(err, errNotCommitted) && retries == 0 // the connection may have ended before, as at a failover
		switch {
		case !busy && !failed && !sqldb.Transient(err), Raised(err, ErrUnavailable), Raised(err, ErrTxEnded):
			return isNew, err
		case busy && time.Since(started) > claimTimeout, !busy && retries >= txRetries:
			return false, fmt.Errorf("%w: %w", ErrUnavailable, err)
		case !sqldb.Pause(ctx, pauses.NextBackOff()):
			return false, errors.Join(ctx.Err(), err)
		}
	}
}

// errNotAdmitted says that a guarded claim has changed nothing: the message is a copy, its event is stale, or it waits.
var errNotAdmitted = errors.New("message was not admitted")

// errBusy marks a begin or claim that found SQLite's write lock taken.
var errBusy = errors.New("database is busy")

// errAborted stands for a panic or Goexit of the work.
var errAborted = errors.New("the work was aborted")

// attempt is one transaction: begin, claim, work, commit.
func (s *Store) attempt(ctx context.Context, claim Claim, work func(context.Context, *Tx) error) (isNew bool, err error) {
	sqlTx, end, err := s.begin(ctx)
	if err != nil {
		return false, err
	}
	defer func() { end() }()
	ended, working := false, false
	defer func() {
		switch {
		case working: // it panics, or ended its goroutine
			if err := s.undo(ctx, sqlTx, errAborted, claim); errors.Is(err, ErrTxEnded) {
				if value := recover(); value != nil {
					panic(fmt.Errorf("%w: panic: %v", err, value))
				}
			}
		case !ended:
			_ = sqlTx.Rollback()
		}
	}()

	if isNew, err = s.take(ctx, sqlTx, claim); !isNew || err != nil {
		return false, err
	}
	tx := &Tx{Tx: sqlTx, store: s, claim: claim}
	working = true
	err = work(tx.Context(ctx, &tx.claim), tx)
	working = false
	if err == nil && claim.Held != nil && !sqldb.Ended(sqlTx) {
		_, err = sqlTx.ExecContext(ctx, s.claims.done, claim.Held.ID)
	}
	ended = true
	if err != nil {
		return false, s.undo(ctx, sqlTx, err, claim)
	}
	if err := ctx.Err(); err != nil { // certainly not committed, which Commit could not say
		_ = sqlTx.Rollback()
		return false, err
	}
	if err := commit(sqlTx, &end); err != nil {
		return s.commitFailed(ctx, claim, err)
	}
	return true, nil
}

// silence is how long a commit may take. Where the database's machine has vanished, the driver
// would wait for a quarter of an hour.
var silence = 30 * time.Second

// commit commits, or returns an error when no answer comes. Then the connection is left alone until
// the message's context ends: a server that waits for its standby would give that up, and commit.
func commit(tx *sql.Tx, end *context.CancelFunc) error {
	done := make(chan error, 1)
	go func() { sqldb.GrowStack(); done <- tx.Commit() }()
	timer := time.NewTimer(silence)
	defer timer.Stop()
	select {
	case err := <-done:
		return err
	case <-timer.C:
		*end = func() {}
		return fmt.Errorf("the database has not answered to the commit for %v", silence)
	}
}

// begin waits for a connection, but not for ever. End is to be called after the transaction.
func (s *Store) begin(ctx context.Context) (tx *sql.Tx, end context.CancelFunc, err error) {
	alive, cancel := context.WithCancel(ctx) // of the transaction
	timer := time.AfterFunc(poolTimeout, cancel)
	tx, err = s.db.BeginTx(alive, s.server.txOptions)
	if !timer.Stop() {
		err = fmt.Errorf("no connection was free within %v; %d of %d are in use", poolTimeout, s.db.Stats().InUse, s.db.Stats().MaxOpenConnections)
	}
	if err != nil {
		cancel()
		return nil, nil, s.unavailable(ctx, err)
	}
	return tx, cancel, nil
}

// take records the claim, or takes the held message out. Whoever else does the same waits
// for the end of this transaction.
func (s *Store) take(ctx context.Context, tx *sql.Tx, claim Claim) (bool, error) {
	if claim.Held != nil {
		result, err := tx.ExecContext(ctx, s.claims.take, claim.Held.ID)
		if err != nil {
			return false, s.unavailable(ctx, err)
		}
		if n, err := result.RowsAffected(); n == 0 || err != nil {
			return false, err
		}
		if claim.Held.claimed(claim.Key) { // claimed when it was held; as old as the effect from now on
			if _, err := tx.ExecContext(ctx, s.claims.renew, claim.args()...); err != nil {
				return false, s.unavailable(ctx, err)
			}
			if claim.CheckAge {
				return true, s.CheckAge(claim.Published)
			}
			return true, nil
		}
	}
	isNew, err := s.insert(ctx, tx, claim)
	switch {
	case err != nil:
		return false, s.unavailable(ctx, err)
	case isNew && (claim.Held == nil || claim.CheckAge) && !claim.anyAge: // after the claim: a copy that was handled is a copy however old it is
		return true, s.CheckAge(claim.Published)
	case isNew:
		return true, nil
	}
	_, err = s.recorded(ctx, tx, claim)
	if err == nil && claim.Held != nil { // a copy had its effect: the held message goes, without one
		if _, err = tx.ExecContext(ctx, s.claims.done, claim.Held.ID); err == nil {
			err = tx.Commit()
		}
	}
	return false, err
}

// bound returns a context for a statement that may wait for another transaction. Where the server does not bound
// that, the statement ends with the context, and the connection too.
func (s *Store) bound(ctx context.Context) (context.Context, context.CancelFunc) {
	if !s.claims.unbounded {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, claimTimeout)
}

func (s *Store) insert(ctx context.Context, tx *sql.Tx, claim Claim) (isNew bool, err error) {
	wait, cancel := s.bound(ctx)
	defer cancel()
	statement, args := &s.claims.insert, []any{sqldb.EncodeKey(claim.Handler), sqldb.EncodeKey(claim.Key), claim.Fingerprint}
	if claim.Guarded != nil {
		statement, args = claim.Guarded, append(args, claim.GuardArgs...)
	}
	result, err := statement.ExecTx(wait, tx, args...)
	if err != nil {
		switch late := wait.Err() != nil && ctx.Err() == nil; {
		case late && claim.Guarded != nil: // perhaps it waits for another event of its entity, which may take as long as it likes
			err = errNotAdmitted
		case late:
			err = fmt.Errorf("another transaction has the key: %w", err)
		}
		return false, err
	}
	rows, err := result.RowsAffected()
	if err == nil && rows == 0 && claim.Guarded != nil {
		err = errNotAdmitted
	}
	return rows == 1, err
}

// Guarded returns the statement that claims a message together with a guard's text. It returns nil for "".
func (s *Store) Guarded(text string) *sqldb.Statement {
	if text == "" {
		return nil
	}
	return &sqldb.Statement{Text: s.db.Bind("WITH claimed AS (" + s.claims.text + " RETURNING consumer_name) " + text)}
}

// recorded reports whether a claim is committed, or seen by tx if that is not nil. It
// returns ErrConflict if it is that of another message.
func (s *Store) recorded(ctx context.Context, tx *sql.Tx, claim Claim) (bool, error) {
	query := s.db.QueryRowContext
	if tx != nil {
		query = tx.QueryRowContext
	}
	var stored []byte
	err := query(ctx, s.claims.stored, claim.args()...).Scan(&stored)
	switch {
	case errors.Is(err, sql.ErrNoRows):
		return false, nil
	case err != nil:
		return false, s.unavailable(ctx, err)
	case !claim.matches(stored):
		return true, fmt.Errorf("%w: handler %q has handled another message with key %q", ErrConflict, claim.Handler, claim.Key)
	}
	return true, nil
}

// unavailable is about an error before the work was called.
func (s *Store) unavailable(ctx context.Context, err error) error {
	switch ended := ctx.Err(); {
	case errors.Is(err, errNotAdmitted):
		return err
	case ended != nil && !errors.Is(err, ended):
		return fmt.Errorf("%w: %w", ended, err) // not every driver says so
	case ended != nil:
		return err
	case s.db.Dialect == sqldb.SQLite && sqldb.LockTimeout(err):
		return fmt.Errorf("%w: %w", errBusy, err)
	case sqldb.Transient(err) && !sqldb.LockTimeout(err): // a copy was in the way, and it has ended
		return err
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, err)
}

// undo rolls back after the work's error, which it returns, with what else went wrong.
func (s *Store) undo(ctx context.Context, tx *sql.Tx, cause error, claims ...Claim) error {
	// After a deadlock there is none, and a copy may have claimed the key by now.
	gone := false
	if !sqldb.Transient(cause) || sqldb.LockTimeout(cause) {
		gone, _ = s.ended(ctx, tx)
	}
	err := tx.Rollback()
	gone = errors.Is(err, sql.ErrTxDone) || gone
	switch {
	case ctx.Err() != nil:
		return cause
	case gone && s.kept(ctx, nil, claims...):
		return fmt.Errorf("%w: %w", ErrTxEnded, cause)
	case (err != nil || sqldb.ReadOnly(cause)) && s.away(ctx): // the handler is not to blame
		return fmt.Errorf("%w: %w", ErrUnavailable, cause)
	case sqldb.Spoilt(cause):
		return fmt.Errorf("%w%s", cause, ignored)
	case errors.Is(cause, driver.ErrBadConn): // what drivers say of a connection that is busy, too
		return fmt.Errorf("%w; did the handler leave the rows of a query open?", cause)
	}
	return cause
}

// ended reports whether the database has ended a transaction without the driver's knowledge: on
// MySQL DDL commits, and a deadlock rolls back, as some errors do on SQLite. A handler can also send COMMIT.
//
// A node of Galera undoes a transaction between two statements, for another node's commit, and tells the next one alone:
// that is the error.
func (s *Store) ended(ctx context.Context, tx *sql.Tx) (bool, error) {
	refused := "BEGIN" // within a transaction
	switch s.db.Dialect {
	case sqldb.PostgreSQL:
		_, err := tx.ExecContext(ctx, "SAVEPOINT ended")
		return sqldb.NoTransaction(err), nil
	case sqldb.MySQL:
		refused = "SET TRANSACTION READ WRITE" // MySQL manual, "SET TRANSACTION"
	}
	_, err := tx.ExecContext(ctx, refused)
	if sqldb.Transient(err) {
		return false, err
	}
	return err == nil, nil
}

// kept reports whether all claims are durable although their transaction failed, or may be. One alone can be that of a copy.
func (s *Store) kept(ctx context.Context, tx *sql.Tx, claims ...Claim) bool {
	return !slices.ContainsFunc(claims, func(claim Claim) bool {
		if claim.Held == nil || !claim.Held.claimed(claim.Key) {
			recorded, err := s.recorded(ctx, tx, claim)
			return !recorded && err == nil
		}
		var id int64
		err := s.db.QueryRowContext(ctx, s.db.Bind("SELECT id FROM {held_messages} WHERE id = ? AND attempts = ?"), claim.Held.ID, claim.Held.Attempts).Scan(&id)
		return err == nil // it was claimed when it was held, and is as it was
	})
}

// away reports whether the database does not answer on a new connection either, or takes no
// writes.
func (s *Store) away(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	server, err := ask(ctx, s.db)
	return err != nil || server.readOnly
}

// recheckTimeout bounds the question whether a commit took place, beyond the claim timeout.
const recheckTimeout = 5 * time.Second

// errRolledBack is about a "defer tx.Rollback()", as Go programs have it where they commit themselves.
var errRolledBack = errors.New("deduplicator: the handler has rolled its transaction back; leave Rollback out: an error that it returns is enough")

// errNotCommitted is about a commit that certainly did not take place. No error tells for sure who is to
// blame: a connection also ends because a handler is slow, or has ignored that a statement failed.
var errNotCommitted = errors.New("deduplicator: transaction was not committed" + ignored)

const ignored = "; did the handler ignore the error of a statement?"

// errNotThere is what the work of a recheck returns.
var errNotThere = errors.New("the claim is not recorded")

// commitFailed finds out what became of a commit that returned an error, since its answer
// may be lost while the commit is not. It claims again: that waits for a commit that is
// still under way, where reading would not see it.
func (s *Store) commitFailed(ctx context.Context, claim Claim, cause error) (bool, error) {
	if errors.Is(cause, sql.ErrTxDone) && ctx.Err() == nil {
		if s.kept(ctx, nil, claim) {
			return false, ErrTxEnded
		}
		return false, errRolledBack
	}
	if sqldb.Transient(cause) { // the database has answered
		return false, cause
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), claimTimeout+recheckTimeout)
	defer cancel()
	claim.Guarded = nil
	_, err := s.attempt(ctx, claim, func(context.Context, *Tx) error { return errNotThere })
	switch {
	case err == nil:
		return false, nil // recorded, by this transaction or by that of a copy
	case errors.Is(err, errNotThere), errors.Is(err, ErrTooOld):
		return false, fmt.Errorf("%w %w", errNotCommitted, cause)
	case errors.Is(err, ErrConflict):
		return false, err // so another message has recorded it
	}
	return false, fmt.Errorf("%w: %w", ErrOutcomeUnknown, errors.Join(cause, err))
}

// matches reports whether a recorded fingerprint is not that of another message.
func (c Claim) matches(stored []byte) bool {
	return len(stored) == 0 || len(c.Fingerprint) == 0 || bytes.Equal(stored, c.Fingerprint) ||
		legacy.SameFingerprint(stored, c.Fingerprint)
}

func (c Claim) args() []any { return []any{sqldb.EncodeKey(c.Handler), sqldb.EncodeKey(c.Key)} }

// Admitted reports whether the guard has admitted the message with its claim.
func (tx *Tx) Admitted() bool { return tx.claim.Guarded != nil }

// Tx is the transaction of a message, or of several.
type Tx struct {
	*sql.Tx
	store *Store
	claim Claim
	group *atomic.Bool // of several messages: whether one must be alone; otherwise nil

	ifEnded func(ctx context.Context, tx *sql.Tx) error
}

// txContext is a context with a transaction, in one allocation.
type txContext struct {
	context.Context
	tx    *Tx
	claim *Claim
}

type claimKey struct{}

func (c *txContext) Value(key any) any {
	switch key.(type) {
	case sqldb.TxKey:
		return c.tx.Tx
	case claimKey:
		return c
	}
	return c.Context.Value(key)
}

// ClaimFromContext returns the claim of the message that ctx belongs to, in a handler.
func ClaimFromContext(ctx context.Context) (Claim, bool) {
	c, ok := ctx.Value(claimKey{}).(*txContext)
	if !ok {
		return Claim{}, false
	}
	return *c.claim, true
}
