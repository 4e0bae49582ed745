package postgres

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// InTx runs work in a savepoint of the message's transaction, or outside a handler in a transaction of its own.
func InTx(ctx context.Context, db *sql.DB, level sql.IsolationLevel, work func(*sql.Tx) error) error {
	tx, err := middleware.JoinTx(ctx, level)
	if err == nil {
		return inSavepoint(ctx, tx, func() error { return work(tx) })
	}
	if !errors.Is(err, middleware.ErrNoTx) {
		return err
	}
	if tx, err = db.BeginTx(ctx, &sql.TxOptions{Isolation: level}); err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}
