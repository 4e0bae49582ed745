package sqldb

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"reflect"
)

// Conn is a connection that is reserved from a pool. Unlike those of [sql.Conn], its methods may be called while
// another goroutine closes it, as the end of a transaction can.
type Conn struct {
	conn *sql.Conn
	pgx  pgxSession // nil for other drivers
}

// pgxSession is the part of pgconn.PgConn that is used here, without linking pgx.
type pgxSession interface {
	PID() uint32
	ParameterStatus(name string) string
	Close(ctx context.Context) error
}

// Reserve takes a connection out of db until Release or Discard.
func Reserve(ctx context.Context, db *sql.DB) (*Conn, error) {
	conn, err := db.Conn(ctx)
	if err != nil {
		return nil, err
	}
	c := &Conn{conn: conn}
	return c, conn.Raw(func(driverConn any) error {
		c.pgx = findPgx(reflect.ValueOf(driverConn))
		return nil
	})
}

// findPgx returns driverConn.Conn().PgConn() or driverConn.PgConn(), or nil if it has no such methods.
func findPgx(driverConn reflect.Value) pgxSession {
	isGetter := func(method reflect.Value) bool {
		return method.IsValid() && method.Type().NumIn() == 0 && method.Type().NumOut() == 1
	}
	method := driverConn.MethodByName("Conn")
	if isGetter(method) {
		driverConn = method.Call(nil)[0]
	}
	method = driverConn.MethodByName("PgConn")
	if !isGetter(method) {
		return nil
	}
	session, _ := reflect.TypeAssert[pgxSession](method.Call(nil)[0])
	return session
}

// use calls do. A sql.Conn checks whether it is closed before it takes its lock, and dereferences nil if it is closed
// between the two. That panic becomes the error that it stands for.
func (c *Conn) use(do func() error) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = c.conn.Raw(func(any) error { return nil })
			if err == nil { // It is open, so the panic has another cause.
				panic(value)
			}
		}
	}()
	return do()
}

// BeginTx is [sql.Conn.BeginTx].
func (c *Conn) BeginTx(ctx context.Context, opts *sql.TxOptions) (*sql.Tx, error) {
	return c.conn.BeginTx(ctx, opts)
}

// Exec runs statements until one fails. No transaction of BeginTx may be open.
func (c *Conn) Exec(ctx context.Context, statements ...string) error {
	return c.use(func() error {
		for _, statement := range statements {
			if _, err := c.conn.ExecContext(ctx, statement); err != nil {
				return err
			}
		}
		return nil
	})
}

// Ask returns the result of a query for one truth value. No transaction of BeginTx may be open.
func (c *Conn) Ask(ctx context.Context, query string) (answer bool, err error) {
	err = c.use(func() error { return c.conn.QueryRowContext(ctx, query).Scan(&answer) })
	return answer, err
}

// locked calls do while nothing else uses the driver's connection. It does nothing if that is closed.
func (c *Conn) locked(do func() error) {
	_ = c.use(func() error { return c.conn.Raw(func(any) error { return do() }) })
}

// Reported returns the value of a setting as PostgreSQL last reported it, or "" if the driver does not tell.
func (c *Conn) Reported(setting string) (value string) {
	if c.pgx != nil {
		c.locked(func() error {
			value = c.pgx.ParameterStatus(setting)
			return nil
		})
	}
	return value
}

// Release returns the connection to the pool.
func (c *Conn) Release() { _ = c.conn.Close() }

// Discard closes the connection, so that its state reaches nobody else.
func (c *Conn) Discard() {
	c.locked(func() error {
		if c.pgx != nil { // A pool of pgx below database/sql would take it back.
			ended, cancel := context.WithCancel(context.Background())
			cancel()
			_ = c.pgx.Close(ended)
		}
		return driver.ErrBadConn
	})
}
