package pgxstore

import (
	"context"
	"database/sql/driver"
	"strings"

	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// stmt is a prepared statement of database/sql, which would otherwise bypass its conn. After a migration it would also
// fail on its connection for good, whereas pgx renews a statement of its own cache after one failure.
type stmt struct {
	*stdlib.Stmt
	conn          *conn
	query         string
	mayBeOutdated bool
}

func (s *stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return runPrepared(ctx, s, args, s.Stmt.ExecContext)
}

func (s *stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return runPrepared(ctx, s, args, s.Stmt.QueryContext)
}

// runPrepared repeats an outdated statement once, unless it has failed a transaction. Its failure has had no effect.
func runPrepared[T any](
	ctx context.Context, s *stmt, args []driver.NamedValue, run func(context.Context, []driver.NamedValue) (T, error),
) (result T, err error) {
	if err := s.conn.followContext(ctx, s.query); err != nil {
		return result, err
	}
	s.conn.note(s.query, len(args))
	session := s.conn.Conn().PgConn()
	for range 2 {
		if s.mayBeOutdated && !session.IsClosed() && session.TxStatus() != failedTransaction {
			if err := s.conn.prepareAgain(ctx, s.query, s.query); err != nil {
				return result, err
			}
		}
		result, err = run(ctx, args)
		// An argument that does not fit an old type is refused by pgx, or by the server with a data exception.
		isOutdated, code := sqldb.OutdatedStatement(err), stateOf(err)
		s.mayBeOutdated = isOutdated || s.mayBeOutdated && sqldb.Spoilt(err) ||
			err != nil && code == "" && ctx.Err() == nil || strings.HasPrefix(code, "22")
		if !isOutdated || session.TxStatus() != noTransaction {
			break
		}
	}
	return result, err
}

// prepareAgain replaces a statement that [pgx.Conn.Prepare] has made.
func (c *conn) prepareAgain(ctx context.Context, name, query string) error {
	if err := c.Conn().Deallocate(ctx, name); err != nil {
		return err
	}
	_, err := c.Conn().Prepare(ctx, name, query)
	return err
}
