package sqldb

import (
	"context"
	"database/sql"
)

// Gate limits how many statements of a [Database] run at once.
type Gate interface {
	// Enter waits for a turn, and fails only when ctx ends. Leave gets the statement's error.
	Enter(ctx context.Context) (leave func(err error), err error)
}

// Limit makes the statements of db, and its transactions of [InTx], pass gate. Call it before db is shared.
// Those of the embedded pool do not, and neither do those of a context from [Unlimited].
func Limit(db *Database, gate Gate) { db.gate = gate }

type unlimitedKey struct{}

// Unlimited returns a context whose statements pass no [Gate]. Its caller must bound them itself.
func Unlimited(ctx context.Context) context.Context {
	return context.WithValue(ctx, unlimitedKey{}, true)
}

// Pool is a [sql.DB] or a [Database].
type Pool interface {
	BeginTx(ctx context.Context, opts *sql.TxOptions) (*sql.Tx, error)
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// withTurn calls do when the gate of pool, if it has one, lets it.
func withTurn(ctx context.Context, pool Pool, do func() error) (err error) {
	db, ok := pool.(*Database)
	if !ok || db.gate == nil || ctx.Value(unlimitedKey{}) != nil {
		return do()
	}
	leave, err := db.gate.Enter(ctx)
	if err != nil {
		return err
	}
	defer func() { leave(err) }()
	return do()
}

// execWithTurn runs a statement that commits by itself.
func execWithTurn(ctx context.Context, pool Pool, exec func() (sql.Result, error)) (result sql.Result, err error) {
	err = withTurn(ctx, pool, func() (err error) {
		result, err = exec()
		return Confirmed(ctx, err)
	})
	return result, err
}

// ExecContext is [sql.DB.ExecContext] within the limit. See also [Confirmed].
func (d *Database) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	return execWithTurn(ctx, d, func() (sql.Result, error) { return d.DB.ExecContext(ctx, query, args...) })
}

// QueryContext is [sql.DB.QueryContext] within the limit. Its turn ends when the rows begin to arrive: a query waits
// for locks before that.
func (d *Database) QueryContext(ctx context.Context, query string, args ...any) (rows *sql.Rows, err error) {
	err = withTurn(ctx, d, func() (err error) {
		rows, err = d.DB.QueryContext(ctx, query, args...)
		return err
	})
	return rows, err
}

// QueryRowContext is [Database.QueryContext] for one row.
func (d *Database) QueryRowContext(ctx context.Context, query string, args ...any) (row *sql.Row) {
	_ = withTurn(ctx, d, func() error {
		row = d.DB.QueryRowContext(ctx, query, args...)
		return row.Err()
	})
	if row == nil { // The context has ended, and only database/sql can put its error into a row.
		return d.DB.QueryRowContext(ctx, query, args...)
	}
	return row
}
