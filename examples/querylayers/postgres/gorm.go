package postgres

import (
	"context"
	"database/sql"
	"errors"

	"gorm.io/gorm"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// InGORM replaces db.Transaction. An error of work undoes its writes.
func InGORM(ctx context.Context, db *gorm.DB, level sql.IsolationLevel, work func(*gorm.DB) error) error {
	db = db.WithContext(ctx) // This copies Statement. Otherwise the assignment below would affect all callers.
	joined, err := middleware.JoinTx(ctx, level)
	if errors.Is(err, middleware.ErrNoTx) {
		return db.Transaction(work, &sql.TxOptions{Isolation: level})
	}
	if err != nil {
		return err
	}
	db.Statement.ConnPool = joined
	// GORM's own savepoint would not do: once ctx has ended, its rollback fails without an error.
	return inSavepoint(ctx, joined, func() error { return work(db) })
}
