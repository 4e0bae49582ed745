package core

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

var (
	// ErrRecorded says that a claim of a group was recorded before: see [Store.Recorded].
	ErrRecorded = errors.New("deduplicator: a message of the group was handled before")

	ErrAlone = errors.New("deduplicator: the message needs a transaction of its own; return this error, and the handler gets it again in one")
)

// briefly is how long a transaction of a group waits for a lock: PostgreSQL looks for
// deadlocks only after a second, and a group holds many locks itself.
const briefly = "30ms"

type groupQueries struct {
	claim   sqldb.Statement // not on MySQL
	values  [2]string       // there it is this, with the rows between the two: JSON takes the server a third longer
	unclaim string
}

func newGroupQueries(db *sqldb.Database, server server) groupQueries {
	rows := db.Dialect.From()
	if db.Dialect == sqldb.PostgreSQL {
		rows += ", (SELECT set_config('lock_timeout', '" + briefly + "', true)) AS t"
	}
	unclaim := "DELETE FROM {processed_messages} WHERE message_key IN (SELECT r.k FROM " + db.Dialect.From() + ") AND consumer_name = ?"
	if db.Dialect == sqldb.PostgreSQL { // or it may read the whole table
		unclaim = sqldb.DeleteFound("{processed_messages}", db.Dialect.Find("tableoid, ctid", "{processed_messages}", "message_key"))
	}
	var q groupQueries
	if db.Dialect == sqldb.MySQL { // see newClaimQueries; a row that is there counts as 2
		insert := "INSERT INTO {processed_messages} (message_key, fingerprint, processed_at, consumer_name) VALUES "
		if server.mariaDB {
			insert = "SET STATEMENT innodb_lock_wait_timeout = 1 FOR " + insert
		}
		q.values = [2]string{db.Bind(insert), " ON DUPLICATE KEY UPDATE processed_at = processed_at + INTERVAL 1 SECOND"}
		unclaim = "DELETE p FROM " + db.Dialect.From() + " STRAIGHT_JOIN {processed_messages} p ON p.message_key = r.k AND p.consumer_name = ?"
	} else {
		q.claim.Text = db.Bind("INSERT INTO {processed_messages} (consumer_name, message_key, fingerprint, processed_at) SELECT ?, r.k, r.b, " + db.Dialect.Now() + " FROM " + rows +
			" WHERE true" + server.skipKnown())
	}
	q.unclaim = db.Bind(unclaim)
	return q
}

// ProcessGroup is [Store.Process] for several messages with different keys, in one
// transaction: all have their effect, or none. Work returns how many of them it has begun,
// from the first on. The others are left as if they had never come.
//
// It returns [ErrRecorded] if a claim was recorded before, and runs nothing again. After any
// error process the messages one by one, which also finds out what became of a commit whose
// answer was lost. Only after [ErrTxEnded] those that had begun must not be processed again: a
// handler has committed their claims, or ignored an error that undid a part, as a deadlock on MySQL.
func (s *Store) ProcessGroup(ctx context.Context, claims []Claim, work func(tx *Tx) (begun int, err error)) error {
	sqlTx, end, err := s.begin(ctx)
	if err != nil {
		return err
	}
	defer func() { end() }()
	defer sqlTx.Rollback() //nolint:errcheck // after Commit it does nothing
	wait, cancel := s.bound(ctx)
	result, err := s.claimAll(wait, sqlTx, claims)
	cancel()
	if err != nil {
		return s.unavailable(ctx, err)
	}
	if n, err := result.RowsAffected(); err != nil || n != int64(len(claims)) {
		return errors.Join(ErrRecorded, err)
	}
	for _, c := range claims {
		if err := s.CheckAge(c.Published); err != nil {
			return err
		}
	}
	tx := &Tx{Tx: sqlTx, store: s, claim: claims[0], group: new(atomic.Bool)}
	begun, err := work(tx)
	if err == nil && tx.group.Load() {
		err = ErrAlone
	}
	rest := claims[begun:]
	if err == nil && s.db.Dialect != sqldb.PostgreSQL {
		var ended bool
		if ended, err = s.ended(ctx, sqlTx); ended && !s.kept(ctx, sqlTx, claims...) { // as they are if a handler has committed
			return fmt.Errorf("%w: a handler has ignored an error that undid a part of the group", ErrTxEnded)
		}
	}
	if err == nil && len(rest) > 0 {
		err = s.unclaim(ctx, sqlTx, rest)
	}
	if err == nil && ctx.Err() != nil {
		return ctx.Err()
	}
	if err != nil {
		err = s.undo(ctx, sqlTx, err, claims...)
	} else if err = commit(sqlTx, &end); errors.Is(err, sql.ErrTxDone) && ctx.Err() == nil && s.kept(ctx, nil, claims...) {
		err = ErrTxEnded
	}
	if Raised(err, ErrTxEnded) && len(rest) > 0 {
		err = errors.Join(err, s.takeBack(ctx, rest, tx.ifEnded))
	}
	return err
}

// IfEnded sets what corrects, in another transaction, what this one has written for messages
// that had no turn. It is needed if a handler commits.
func (tx *Tx) IfEnded(correct func(ctx context.Context, tx *sql.Tx) error) { tx.ifEnded = correct }

// takeBack undoes what a handler has committed for messages that had no turn.
func (s *Store) takeBack(ctx context.Context, claims []Claim, correct func(context.Context, *sql.Tx) error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute) // or they would be taken for copies
	defer cancel()
	for pauses := sqldb.Pauses(); ; {
		err := sqldb.InTx(ctx, s.db.DB, s.db.Dialect.ReadCommitted(), func(tx *sql.Tx) error {
			if err := s.unclaim(ctx, tx, claims); err != nil || correct == nil {
				return err
			}
			return correct(ctx, tx)
		})
		if err == nil || !sqldb.Pause(ctx, pauses.NextBackOff()) {
			return err
		}
	}
}

func (s *Store) claimAll(ctx context.Context, tx *sql.Tx, claims []Claim) (sql.Result, error) {
	handler, rows := sqldb.EncodeKey(claims[0].Handler), rowsOf(claims)
	if s.db.Dialect == sqldb.MySQL {
		return tx.ExecContext(ctx, s.groups.values[0]+sqldb.Values(rows, s.db.Dialect.Now(), handler)+s.groups.values[1])
	}
	return s.groups.claim.ExecTx(ctx, tx, handler, s.db.Dialect.Rows(rows))
}

// unclaim deletes claims of messages that had no effect.
func (s *Store) unclaim(ctx context.Context, tx *sql.Tx, claims []Claim) error {
	_, err := tx.ExecContext(ctx, s.groups.unclaim, s.db.Dialect.Rows(rowsOf(claims)), sqldb.EncodeKey(claims[0].Handler))
	return err
}

func rowsOf(claims []Claim) []sqldb.Row {
	rows := make([]sqldb.Row, len(claims))
	for i, c := range claims {
		rows[i] = sqldb.Row{Key: sqldb.EncodeKey(c.Key), Bytes: c.Fingerprint}
	}
	return rows
}

// Recorded reports for each claim of a handler whether it is recorded, with the same content.
func (s *Store) Recorded(ctx context.Context, claims []Claim) ([]bool, error) {
	stored := map[string][]byte{}
	rows, err := s.db.QueryContext(ctx, s.db.Bind(s.db.Dialect.Find("message_key, fingerprint", "{processed_messages}", "message_key")), s.db.Dialect.Rows(rowsOf(claims)), sqldb.EncodeKey(claims[0].Handler))
	if err != nil {
		return nil, err
	}
	defer rows.Close() //nolint:errcheck // rows.Err has the error of reading
	for rows.Next() {
		var key string
		var fingerprint []byte
		if err := rows.Scan(&key, &fingerprint); err != nil {
			return nil, err
		}
		stored[key] = fingerprint
	}
	recorded := make([]bool, len(claims))
	for i, c := range claims {
		fingerprint, known := stored[sqldb.EncodeKey(c.Key)]
		recorded[i] = known && c.matches(fingerprint)
	}
	return recorded, rows.Err()
}

// Alone is deduplicator.Alone.
func Alone(ctx context.Context) error {
	c, ok := ctx.Value(claimKey{}).(*txContext)
	if !ok || c.tx.group == nil {
		return nil
	}
	c.tx.group.Store(true)
	return ErrAlone
}

// Context returns ctx with the transaction, for the handler of one of its messages.
func (tx *Tx) Context(ctx context.Context, claim *Claim) context.Context {
	return &txContext{ctx, tx, claim}
}
