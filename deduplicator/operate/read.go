package operate

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// read returns what scan makes of each row of a query.
func read[T any](ctx context.Context, db *sqldb.Database, scan func(scan func(...any) error) (T, error), query string, args ...any) (all []T, err error) {
	readFrom := func(from sqldb.Querier) error {
		rows, err := from.QueryContext(ctx, db.Bind(query), args...)
		return sqldb.EachRow(rows, err, func() error {
			one, err := scan(rows.Scan)
			all = append(all, one)
			return err
		})
	}
	if db.Dialect != deduplicator.PostgreSQL {
		err = readFrom(db)
		return all, err
	}
	err = sqldb.InTx(ctx, db, &sql.TxOptions{ReadOnly: true}, func(tx *sql.Tx) error {
		// Where many messages are held, it would compile a query for longer than the query takes.
		// A generic plan would not know that one entity has most of the rows.
		const settings = "SELECT set_config('jit', 'off', true), set_config('plan_cache_mode', 'force_custom_plan', true)"
		if _, err := tx.ExecContext(ctx, settings); err != nil {
			return err
		}
		return readFrom(tx)
	})
	return all, err
}
