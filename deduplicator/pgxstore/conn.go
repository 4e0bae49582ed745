package pgxstore

import (
	"context"
	"database/sql/driver"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// connector gives access to pgx below database/sql.
type connector struct {
	driver.Connector
	pool *pgxpool.Pool
}

func (c connector) Connect(ctx context.Context) (driver.Conn, error) {
	inner, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return &conn{Conn: inner.(*stdlib.Conn), pool: c.pool}, nil //nolint:forcetypeassert // it is documented
}

func (c connector) Driver() driver.Driver { return poolDriver{c.Connector.Driver(), c.pool} }

// poolDriver tells the store about the pool, whose other users database/sql does not see.
type poolDriver struct {
	driver.Driver
	pool *pgxpool.Pool
}

func (d poolDriver) PoolUsage() (inUse, size int) {
	stat := d.pool.Stat()
	return int(stat.AcquiredConns()), int(stat.MaxConns())
}

// conn sends BEGIN together with the transaction's first statement, which is the claim. That
// saves a round trip for each transaction.
type conn struct {
	*stdlib.Conn
	pool     *pgxpool.Pool
	deferred bool // BEGIN is yet to be sent
}

// PgConn lets the store read what the server has reported about the session.
func (c *conn) PgConn() *pgconn.PgConn { return c.Conn.Conn().PgConn() }

func (c *conn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	if opts != (driver.TxOptions{}) {
		return c.Conn.BeginTx(ctx, opts)
	}
	if c.Conn.Conn().IsClosed() {
		return nil, driver.ErrBadConn
	}
	c.deferred = true
	return &sqlTx{ctx, c}, nil
}

// begin sends BEGIN alone, before what can't be sent with it.
func (c *conn) begin(ctx context.Context) error {
	if !c.deferred {
		return nil
	}
	c.deferred = false
	_, err := c.Conn.Conn().Exec(ctx, "begin")
	return err
}

// beginWith sends BEGIN and a statement together.
func (c *conn) beginWith(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	c.deferred = false
	if len(args) == 0 { // It may be several statements, which a batch does not take.
		return c.Conn.ExecContext(ctx, "begin; "+query, nil)
	}
	values := make([]any, len(args))
	for i, arg := range args {
		values[i] = arg.Value
	}
	var batch pgx.Batch
	batch.Queue("begin")
	batch.Queue(query, values...)
	results := c.Conn.Conn().SendBatch(ctx, &batch)
	_, err := results.Exec()
	var tag pgconn.CommandTag
	if err == nil {
		tag, err = results.Exec()
	}
	if closed := results.Close(); err == nil {
		err = closed
	}
	return driver.RowsAffected(tag.RowsAffected()), err
}

func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	if err := c.begin(ctx); err != nil {
		return nil, err
	}
	return c.Conn.QueryContext(ctx, query, args)
}

func (c *conn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	if err := c.begin(ctx); err != nil {
		return nil, err
	}
	return c.Conn.PrepareContext(ctx, query)
}

// sqlTx is a transaction of database/sql.
type sqlTx struct {
	ctx  context.Context //nolint:containedctx // database/sql gives none to Commit
	conn *conn
}

func (t *sqlTx) Commit() error { return t.end("COMMIT") }

func (t *sqlTx) Rollback() error { return t.end("ROLLBACK") }

func (t *sqlTx) end(how string) error {
	if t.conn.deferred { // nothing was done in it
		t.conn.deferred = false
		return nil
	}
	conn := t.conn.Conn.Conn()
	tag, err := conn.Exec(t.ctx, how)
	switch {
	case err == nil && tag.String() != how:
		return pgx.ErrTxCommitRollback
	case err != nil && (conn.PgConn().TxStatus() != 'I' || t.ctx.Err() != nil): // Nobody could reset its session.
		now, cancel := context.WithCancel(context.Background())
		cancel()
		_ = conn.Close(now)
	}
	return err
}

// use is an argument that takes the place of a statement. It has the connection for itself:
// database/sql would otherwise roll back in the midst of it when the context ends.
type use func(*pgx.Conn)

func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	if len(args) == 1 {
		if do, ok := args[0].Value.(use); ok {
			if err := c.begin(ctx); err != nil {
				return nil, err
			}
			do(c.Conn.Conn())
			return driver.ResultNoRows, nil
		}
	}
	exec := c.Conn.ExecContext
	if c.deferred {
		exec = c.beginWith
	}
	result, err := exec(ctx, query, args)
	if sqldb.ReadOnly(err) { // another server may be the primary by now
		c.pool.Reset()
	}
	return result, err
}
