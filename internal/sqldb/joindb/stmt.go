package joindb

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"hash/maphash"
	"slices"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// stmt is a statement on one connection of the handle. The package comment says when it is prepared on a session.
type stmt struct {
	conn       *conn
	query      string
	isPrepared bool      // The caller has used Prepare, and not a direct Exec or Query.
	bound      *sql.Stmt // on the current session of conn, or nil
}

func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return (&stmt{conn: c, query: query}).ExecContext(ctx, args)
}

func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return (&stmt{conn: c, query: query}).QueryContext(ctx, args)
}

// PrepareContext sends nothing if c has joined a transaction without a savepoint, because c does not have the turn. Nor
// may it wait for the turn: repositories prepare on the handle while their own transaction is open.
//
// Without a context, a query that has been prepared before is prepared only when it runs. Nothing would end the wait
// for a connection or a table's lock, which the caller's own handler may be blocking. With a context the query is
// prepared now, because it may later run without one.
func (c *conn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	s := &stmt{conn: c, query: query, isPrepared: true}
	runNothing := func(statement) error { return nil }
	if c.isPgx && c.tx != nil && ctx == context.Background() {
		// Tx.Stmt passes no context. Use the transaction's, so that a wait for a table's lock can end.
		ctx = c.txCtx
	}
	if (ctx == context.Background() || ctx == context.TODO()) && c.known.has(query) {
		return s, nil
	}
	if c.savepoint != nil {
		return s, s.dispatch(ctx, runNothing, runNothing)
	}
	if call, err := c.route(ctx); call != nil || err != nil {
		return s, err
	}
	isUnused := c.borrowed == nil
	err := c.borrow(ctx, func(current session) error {
		if c.isPgx && isUnused {
			// Probe pgx's mode now, while the caller has no state in this session.
			c.unnamed.detect(ctx, c.borrowed)
		}
		return s.sendOn(ctx, current, runNothing)
	})
	c.hasOnlyPrepared = isUnused && err == nil
	return s, err
}

// unbind closes the statements that c has prepared on its session. Call it before c leaves that session.
func (c *conn) unbind() {
	for _, s := range c.bound {
		_ = s.bound.Close() // The statement's owner has not asked for this, and the next statement reports any fault.
		s.bound = nil
	}
	c.bound = nil
}

// sendOnBorrowed calls send with the borrowed connection. If pgx reports a bad connection, it abandons the prepared
// statements without closing them. pgx reports that too if ctx ends just before it sends. A pgxpool then lends the
// connection to others, with those statements, so c must send nothing more on it.
func (c *conn) sendOnBorrowed(ctx context.Context, send func(session) error) error {
	err := send(c.borrowed)
	if c.isPgx && (errors.Is(err, driver.ErrBadConn) || errors.Is(err, sql.ErrConnDone)) {
		for _, s := range c.bound {
			s.bound = nil
			s.abandoned().CompareAndSwap(false, ctx.Err() != nil)
		}
		c.bound = nil
	}
	return err
}

func (s *stmt) abandoned() *atomic.Bool {
	return &s.conn.abandoned[maphash.String(querySeed, s.query)%uint64(len(s.conn.abandoned))]
}

func (s *stmt) Close() error {
	if s.bound == nil {
		return nil
	}
	// While rows are open, pgx cannot remove a statement. It would keep it, with its types, for the session's next Prepare.
	if open := s.conn.stream; s.conn.isPgx && open != nil && !open.isClosed {
		open.closeLater = append(open.closeLater, s)
		return nil
	}
	s.conn.bound = slices.DeleteFunc(s.conn.bound, func(other *stmt) bool { return other == s })
	return s.bound.Close()
}

// NumInput leaves the count of arguments to the pool's driver.
func (s *stmt) NumInput() int { return -1 }

// Exec and Query are not called, since s has the forms with a context.
func (s *stmt) Exec([]driver.Value) (driver.Result, error) { return nil, errors.ErrUnsupported }
func (s *stmt) Query([]driver.Value) (driver.Rows, error)  { return nil, errors.ErrUnsupported }

// statement is a sql.Stmt, or a textStatement.
type statement interface {
	ExecContext(ctx context.Context, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, args ...any) (*sql.Rows, error)
}

type textStatement struct {
	session session
	query   string
}

func (t textStatement) ExecContext(ctx context.Context, args ...any) (sql.Result, error) {
	return t.session.ExecContext(ctx, t.query, args...)
}

func (t textStatement) QueryContext(ctx context.Context, args ...any) (*sql.Rows, error) {
	return t.session.QueryContext(ctx, t.query, args...)
}

// sendOn calls send with s, which it first prepares on the current session if that is needed.
func (s *stmt) sendOn(ctx context.Context, current session, send func(statement) error) (err error) {
	switch c := s.conn; {
	case !s.isPrepared:
		return send(textStatement{current, s.query})
	case s.bound != nil:
	case c.unnamed.isDetected():
		if err := c.known.check(ctx, current, s.query); err != nil {
			return err
		}
		return send(textStatement{current, uniqueText(s.query)})
	default:
		if s.bound, err = current.PrepareContext(ctx, s.query); err == nil && s.abandoned().Load() {
			_ = s.bound.Close() // pgx may have returned the abandoned statement, with outdated types.
			s.bound, err = current.PrepareContext(ctx, s.query)
		}
		if err != nil {
			return err
		}
		c.bound = append(c.bound, s)
		// A known query can skip Prepare's detection of pgx's mode, so remember the query only once the mode is known.
		if !c.isPgx || c.unnamed.detected.Load() != nil {
			c.known.add(s.query)
		}
	}
	return send(s.bound)
}

// dispatch calls joined if s belongs in a transaction of the context, and otherwise onPool.
func (s *stmt) dispatch(ctx context.Context, joined, onPool func(statement) error) error {
	c := s.conn
	inTx := func(tx *sql.Tx) error {
		if c.savepoint == nil {
			return joined(textStatement{tx, s.query})
		}
		return s.sendOn(ctx, tx, joined)
	}
	return c.dispatch(ctx, s.query, inTx, func() error {
		return c.borrow(ctx, func(current session) error { return s.sendOn(ctx, current, onPool) })
	})
}

func (s *stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (result driver.Result, err error) {
	exec := func(statement statement) error {
		original, err := statement.ExecContext(ctx, arguments(args)...)
		if err == nil {
			result = sqldb.Detach(original, s.conn.isPostgres.Load())
		}
		return err
	}
	err = s.dispatch(ctx, exec, exec)
	return result, err
}

func (s *stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (result driver.Rows, err error) {
	query := func(wrap func(*sql.Rows) (driver.Rows, error)) func(statement) error {
		return func(statement statement) error {
			rows, err := statement.QueryContext(ctx, arguments(args)...)
			if err == nil {
				result, err = wrap(rows)
			}
			return err
		}
	}
	// A connection that has joined before belongs to a sql.Conn or a sql.Tx. It outlives these rows, and must still count
	// as open.
	isFirst := s.conn.joined == nil
	err = s.dispatch(ctx, query(s.conn.bufferRows), query(s.conn.streamRows))
	if rows, ok := result.(*buffer); ok && err == nil && isFirst {
		result = s.conn.joined.excuse(rows)
	}
	return result, err
}

func arguments(named []driver.NamedValue) []any {
	args := make([]any, len(named))
	for i, arg := range named {
		if args[i] = arg.Value; arg.Name != "" {
			args[i] = sql.Named(arg.Name, arg.Value)
		}
	}
	return args
}
