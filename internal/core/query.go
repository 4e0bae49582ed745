package core

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// queryAll returns the only column of a query.
func queryAll[T any](ctx context.Context, tx *sql.Tx, query *sqldb.Statement, args ...any) (all []T, err error) {
	rows, err := query.QueryTx(ctx, tx, args...)
	err = sqldb.EachRow(rows, err, func() error {
		var value T
		err := rows.Scan(&value)
		all = append(all, value)
		return err
	})
	return all, err
}
