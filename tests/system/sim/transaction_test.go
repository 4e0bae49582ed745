package sim_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"reflect"
	"time"
)

// The driver takes these statements itself. See [instance.wait].
const suspendStatement, resumeStatement = "-- suspend", "-- resume"

// transaction holds the lock of the whole database, except while it is suspended. It is then rolled back, and later
// replayed. If a statement gives another result than before, it fails with a serialization error. So slow transactions
// overlap, and each still takes effect at one point in time.
type transaction struct {
	world   *world
	ctx     context.Context
	state   transactionState
	journal []*journalEntry
	owed    time.Duration // what its statements have taken; see [connection.run]
}

type transactionState int

const (
	active transactionState = iota // It has the lock.
	suspended
	aborted
)

// journalEntry is a statement with its result.
type journalEntry struct {
	query   string
	args    []driver.NamedValue
	isQuery bool

	err          error
	rows         *bufferedRows
	affected, id int64
	idWasRead    bool // Otherwise a replay may insert under another id.
}

func (e *journalEntry) RowsAffected() (int64, error) { return e.affected, nil }

func (e *journalEntry) LastInsertId() (int64, error) {
	e.idWasRead = true
	return e.id, nil
}

func (e *journalEntry) execute(db *database) error {
	if e.isQuery {
		e.rows, e.err = db.query(e.query, e.args)
		return e.err
	}
	var result driver.Result
	if result, e.err = db.exec(e.query, e.args); e.err == nil {
		e.affected, _ = result.RowsAffected() // SQLite's results cannot fail.
		e.id, _ = result.LastInsertId()
	}
	return e.err
}

func (e *journalEntry) replay(db *database) (same bool) {
	again := journalEntry{query: e.query, args: e.args, isQuery: e.isQuery}
	if err := again.execute(db); err != nil || e.err != nil {
		return err != nil && e.err != nil
	}
	if e.isQuery {
		return reflect.DeepEqual(e.rows.rows, again.rows.rows)
	}
	return again.affected == e.affected && (again.id == e.id || !e.idWasRead)
}

// resume begins the transaction, or replays it. It takes the database's lock over from the caller.
func (tx *transaction) resume() {
	if tx.state != suspended {
		tx.world.unlockDatabase()
		return
	}
	tx.state = active
	tx.world.db.mustExec("BEGIN")
	for _, entry := range tx.journal {
		if !entry.replay(tx.world.db) {
			tx.world.reach(serializationFailure)
			tx.rollBack(aborted)
			return
		}
	}
}

// rollBack releases the lock, if the transaction has it.
func (tx *transaction) rollBack(next transactionState) {
	if tx.state == active {
		tx.world.db.mustExec("ROLLBACK")
		tx.world.unlockDatabase()
	}
	tx.state = max(tx.state, next)
}

func (tx *transaction) execute(entry *journalEntry) error {
	if tx.state == suspended && tx.world.tryLockDatabase() {
		tx.resume()
	}
	if tx.state != active {
		tx.rollBack(aborted)
		return sqliteBusyError{}
	}
	tx.journal = append(tx.journal, entry)
	return entry.execute(tx.world.db)
}

// commit returns the handler calls whose effects it has committed.
func (tx *transaction) commit() (calls []int, err error) {
	if tx.state == suspended && tx.world.lockDatabase(tx.ctx, busyTimeout) == nil {
		tx.resume()
	}
	if tx.state != active {
		return nil, sqliteBusyError{}
	}
	if _, err := tx.world.db.exec("COMMIT", nil); err != nil {
		tx.rollBack(aborted)
		return nil, err
	}
	for _, entry := range tx.journal {
		if entry.query == insertEffect && entry.err == nil {
			calls = append(calls, int(entry.args[0].Value.(int64)))
		}
	}
	tx.world.noteCommit(calls)
	tx.world.unlockDatabase()
	return calls, nil
}

// wait is a handler's wait for something other than the database. If the scenario allows it, other transactions run
// meanwhile. The wait for the lock is here and not in the driver, where database/sql would hold a mutex.
func (i *instance) wait(ctx context.Context, tx *sql.Tx, d time.Duration) {
	if !i.world.scenario.overlaps {
		sleep(ctx, d)
		return
	}
	_, _ = tx.ExecContext(ctx, suspendStatement) // If the transaction has ended, the engine finds that out.
	sleep(ctx, d)
	select {
	case i.world.dbLock <- struct{}{}:
		if _, err := tx.ExecContext(context.WithoutCancel(ctx), resumeStatement); errors.Is(err, sql.ErrTxDone) {
			i.world.unlockDatabase()
		}
	case <-ctx.Done():
	}
}

func (w *world) tryLockDatabase() bool {
	select {
	case w.dbLock <- struct{}{}:
		return true
	default:
		return false
	}
}

func (w *world) lockDatabase(ctx context.Context, patience time.Duration) error {
	if w.tryLockDatabase() {
		return nil // The usual case needs no timer.
	}
	select {
	case w.dbLock <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(patience):
		return sqliteBusyError{}
	}
}

func (w *world) unlockDatabase() { <-w.dbLock }
