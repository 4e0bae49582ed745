package audit

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// retryFor bounds how long a transaction is repeated after transient errors.
const retryFor = time.Minute

// Entry is one action of an operator. It is stored with the first transaction that changes something, so what was done
// before an error is recorded. It is not safe for concurrent use.
type Entry struct {
	Action    string
	Person    string
	Selection string // what the action applies to, as text for people
	Note      string

	id       string
	isStored bool
}

// Tx is a transaction that has written its entry.
type Tx struct {
	*sql.Tx
	DB      *sqldb.Database
	EntryID string

	entry *Entry
}

// errNoChange rolls a transaction back.
var errNoChange = errors.New("nothing has changed")

// Record runs work in a transaction that also stores the entry. After a transient error it runs work again.
func (e *Entry) Record(ctx context.Context, db *sqldb.Database, work func(Tx) error) error {
	if e.id == "" {
		e.id = newID()
	}
	err := sqldb.Retry(ctx, retryFor, func() error {
		return sqldb.InTx(ctx, db, db.Dialect.ReadCommitted(), func(sqlTx *sql.Tx) error {
			tx := Tx{Tx: sqlTx, DB: db, EntryID: e.id, entry: e}
			// Write first: on SQLite, a transaction that has read cannot wait for the write lock.
			if err := tx.write(ctx, e); err != nil {
				return err
			}
			return work(tx)
		})
	})
	e.isStored = e.isStored || err == nil
	return err
}

// Change is [Entry.Record] for work that returns how many messages it has changed, which the entry adds up. If that is
// none, the transaction is rolled back.
func (e *Entry) Change(ctx context.Context, db *sqldb.Database, work func(Tx) (int, error)) (changed int, err error) {
	err = e.Record(ctx, db, func(tx Tx) (err error) {
		changed, err = work(tx)
		if err != nil || changed == 0 {
			return cmp.Or(err, errNoChange)
		}
		return tx.Write(ctx, "UPDATE {actions} SET messages = messages + ? WHERE id = ?", changed, e.id)
	})
	if errors.Is(err, errNoChange) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return changed, nil
}

// Write binds and runs a statement.
func (tx Tx) Write(ctx context.Context, query string, args ...any) error {
	_, err := tx.ExecContext(ctx, tx.DB.Bind(query), args...)
	return err
}

// Count is [Tx.Write] that returns the number of affected rows.
func (tx Tx) Count(ctx context.Context, query string, args ...any) (int, error) {
	result, err := tx.ExecContext(ctx, tx.DB.Bind(query), args...)
	if err != nil {
		return 0, err
	}
	rows, err := result.RowsAffected()
	return int(rows), err
}

// AddEntry stores a further entry with the same person and note, and returns its id.
func (tx Tx) AddEntry(ctx context.Context, action, selection string) (id string, err error) {
	entry := Entry{Action: action, Person: tx.entry.Person, Selection: selection, Note: tx.entry.Note, id: newID()}
	return entry.id, tx.write(ctx, &entry)
}

func (tx Tx) write(ctx context.Context, e *Entry) error {
	if e.isStored {
		return tx.Write(ctx, "UPDATE {actions} SET messages = messages WHERE id = ?", e.id)
	}
	query := "INSERT INTO {actions} (id, acted_at, person, action, selection, messages, note) VALUES (?, " +
		tx.DB.Dialect.Now() + ", ?, ?, ?, 0, ?)"
	return tx.Write(ctx, query, e.id, e.Person, e.Action, e.Selection, e.Note)
}

// newID returns an id that sorts by time.
func newID() string { return fmt.Sprintf("%015x-%s", time.Now().UnixMilli(), rand.Text()[:8]) }
