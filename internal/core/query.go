package core

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// queryAll returns the only column of a query.
func queryAll[T any](ctx context.Context, tx *sql.Tx, query *sqldb.Statement, args ...any) ([]T, error) {
	rows, err := query.QueryTx(ctx, tx, args...)
	return sqldb.Column[T](rows, err)
}
