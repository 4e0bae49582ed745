package core

import (
	"context"
	"database/sql"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// foreignKeySeal is the seal on SQLite: a row of a temporary table that violates a deferred foreign key, so that a
// commit fails. A rollback removes the row, which is checked after each handler.
//
// If the connection does not enforce foreign keys, the seal turns that on, unless it would change how the
// application's own tables behave. Then a commit is only noticed, by the row that outlives the transaction.
type foreignKeySeal struct {
	tx        *Tx
	present   *sql.Stmt // updates the seal's row; the row count shows whether the row still exists
	created   bool      // The table exists.
	enabled   bool      // The seal has turned foreign keys on.
	committed atomic.Bool
}

const (
	sealTable  = "temp." + sealName
	createSeal = "CREATE TABLE IF NOT EXISTS " + sealTable +
		" (id integer PRIMARY KEY, seen, parent integer REFERENCES " + sealName + " DEFERRABLE INITIALLY DEFERRED)"

	mayEnableForeignKeys = `SELECT NOT foreign_keys
		AND NOT EXISTS (SELECT 1 FROM sqlite_schema WHERE sql LIKE '%references%')
		AND NOT EXISTS (SELECT 1 FROM pragma_database_list WHERE seq > 1) FROM pragma_foreign_keys`
)

func (f *foreignKeySeal) begin(ctx context.Context, conn *sqldb.Conn) (err error) {
	if err := conn.Exec(ctx, createSeal); err != nil {
		return err
	}
	f.created = true
	f.enabled, err = conn.Ask(ctx, mayEnableForeignKeys)
	if err == nil && f.enabled {
		err = conn.Exec(ctx, "PRAGMA foreign_keys = ON") // It must precede BEGIN, or it has no effect.
	}
	if err != nil {
		return err
	}
	f.tx.Tx, err = conn.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	f.present, err = f.tx.PrepareContext(ctx, "UPDATE "+sealTable+" SET seen = 1") // The transaction closes it.
	if err != nil {
		return err
	}
	return f.tx.execAll(ctx, "INSERT INTO "+sealTable+" (id, parent) VALUES (1, 2)")
}

func (f *foreignKeySeal) verify(ctx context.Context, _ *sqldb.Conn) error {
	// Drop the cancellation, for which drivers would start a goroutine. The statement never waits.
	rows, err := sqldb.RowsAffected(f.present.ExecContext(context.WithoutCancel(ctx)))
	if err == nil && rows == 0 {
		return errRollbackStatement
	}
	return err
}

func (f *foreignKeySeal) lift(ctx context.Context) error {
	ended := f.tx.execAll(ctx, "BEGIN") == nil // BEGIN fails if the transaction is still open.
	rows, err := sqldb.RowsAffected(f.tx.ExecContext(ctx, "DELETE FROM "+sealTable+" WHERE id = 1"))
	switch {
	case err != nil:
		return err
	case rows == 0:
		return errGroupRolledBack
	case ended:
		// A handler has committed early. But every handler has succeeded, so the group is complete.
		f.tx.noteEarlyCommit()
	}
	return nil
}

func (f *foreignKeySeal) commit(ctx context.Context, conn *sqldb.Conn) error {
	if err := f.tx.Commit(); err != nil {
		return err
	}
	return afterCommit(conn, f.restoreForeignKeys(ctx, conn))
}

func (f *foreignKeySeal) reset(ctx context.Context, conn *sqldb.Conn) error {
	if !f.created {
		return nil
	}
	_ = conn.Exec(ctx, "ROLLBACK") // Some drivers leave the transaction open after a refused commit.
	committed, err := conn.Ask(ctx, "SELECT COUNT(*) > 0 FROM "+sealTable)
	if committed {
		f.committed.Store(true)
		err = conn.Exec(ctx, "DELETE FROM "+sealTable)
	}
	if err != nil {
		return err
	}
	return f.restoreForeignKeys(ctx, conn)
}

func (f *foreignKeySeal) restoreForeignKeys(ctx context.Context, conn *sqldb.Conn) error {
	if !f.enabled {
		return nil
	}
	return conn.Exec(ctx, "PRAGMA foreign_keys = OFF")
}

func (f *foreignKeySeal) bypassed(context.Context) (bool, error) { return f.committed.Load(), nil }
