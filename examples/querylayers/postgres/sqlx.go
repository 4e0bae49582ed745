package postgres

import (
	"context"
	"database/sql"
	"errors"

	"github.com/jmoiron/sqlx"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// A sqlx.Tx that sqlx has not begun has no driver name, so its named queries and Rebind would produce "?". This gives
// the empty name PostgreSQL's placeholders. Handles that have a driver name are not affected.
func init() { sqlx.BindDriver("", sqlx.DOLLAR) }

// asSQLX wraps tx with the field mapping of db. If db is Unsafe, call Unsafe on the result too.
func asSQLX(tx *sql.Tx, db *sqlx.DB) *sqlx.Tx { return &sqlx.Tx{Tx: tx, Mapper: db.Mapper} }

// InSQLX replaces BeginTxx, Commit and Rollback. An error of work undoes its writes.
func InSQLX(ctx context.Context, db *sqlx.DB, level sql.IsolationLevel, work func(*sqlx.Tx) error) error {
	joined, err := middleware.JoinTx(ctx, level)
	if err == nil {
		return inSavepoint(ctx, joined, func() error { return work(asSQLX(joined, db)) })
	}
	if !errors.Is(err, middleware.ErrNoTx) {
		return err
	}
	tx, err := db.BeginTxx(ctx, &sql.TxOptions{Isolation: level})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}
