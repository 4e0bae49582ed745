package operate

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// read returns what scan makes of each row of a query.
func read[T any](ctx context.Context, db *sqldb.Database, scan func(scan func(...any) error) (T, error), query string, args ...any) (all []T, err error) {
	ask := db.QueryContext
	if db.Dialect == deduplicator.PostgreSQL {
		// Where many messages are held, it would compile a query for longer than the query takes.
		tx, err := db.BeginTx(ctx, &sql.TxOptions{ReadOnly: true})
		if err != nil {
			return nil, err
		}
		defer tx.Rollback() //nolint:errcheck // it has changed nothing
		// A generic plan would not know that one entity has most of the rows.
		const settings = "SELECT set_config('jit', 'off', true), set_config('plan_cache_mode', 'force_custom_plan', true)"
		if _, err := tx.ExecContext(ctx, settings); err != nil {
			return nil, err
		}
		ask = tx.QueryContext
	}
	rows, err := ask(ctx, db.Bind(query), args...)
	err = sqldb.EachRow(rows, err, func() error {
		one, err := scan(rows.Scan)
		all = append(all, one)
		return err
	})
	return all, err
}
