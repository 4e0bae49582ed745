package sim_test

import (
	"context"
	"database/sql/driver"
	"errors"
	"time"

	"modernc.org/sqlite"
)

const (
	busyTimeout = 2 * time.Second

	// Statements far outnumber transactions. At equal rates they would attract nearly all faults.
	transactionWeight, statementWeight = 1, 0.1
)

var errConnectionCut = errors.New("connection reset")

// sqliteBusyError is SQLITE_BUSY. The store recognizes a driver's errors by "sqlite" in the type's name.
type sqliteBusyError struct{}

func (sqliteBusyError) Error() string { return "database is locked" }
func (sqliteBusyError) Code() int     { return 5 }

type connector struct{ instance *instance }

func (c connector) Driver() driver.Driver { return &sqlite.Driver{} }

func (c connector) Connect(context.Context) (driver.Conn, error) {
	if c.instance.isCutOff() {
		return nil, errConnectionCut
	}
	return &connection{instance: c.instance, world: c.instance.world}, nil
}

// connection is an instance's unreliable connection to the database. A transaction locks the whole database.
// Package database/sql serializes the calls.
type connection struct {
	instance      *instance
	world         *world
	inTransaction bool
	broken        bool
}

func (c *connection) IsValid() bool { return !c.broken }
func (c *connection) Close() error  { return c.end("ROLLBACK") }

func (c *connection) Ping(context.Context) error { return c.fault("at ping", statementWeight) }

func (c *connection) Prepare(query string) (driver.Stmt, error) { return statement{c, query}, nil }
func (c *connection) Begin() (driver.Tx, error)                 { return nil, errors.ErrUnsupported }

func (c *connection) BeginTx(ctx context.Context, _ driver.TxOptions) (driver.Tx, error) {
	c.instance.delay(ctx, "before begin")
	if err := c.fault("before begin", transactionWeight); err != nil {
		return nil, err
	}
	if err := c.lock(ctx); err != nil {
		return nil, err
	}
	c.inTransaction = true
	_, err := c.world.db.exec("BEGIN", nil)
	return c, err
}

func (c *connection) Commit() error {
	if err := c.fault("before commit", transactionWeight); err != nil {
		return err
	}
	if err := c.end("COMMIT"); err != nil {
		return err
	}
	c.instance.delay(context.Background(), "after commit")
	return c.fault("after commit", transactionWeight)
}

func (c *connection) Rollback() error {
	if c.broken {
		return driver.ErrBadConn
	}
	return c.end("ROLLBACK")
}

func (c *connection) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	var result driver.Result
	err := c.run(ctx, func() (err error) {
		result, err = c.world.db.exec(query, args)
		return err
	})
	return result, err
}

func (c *connection) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	var rows driver.Rows
	err := c.run(ctx, func() (err error) {
		rows, err = c.world.db.query(query, args)
		return err
	})
	return rows, err
}

// run runs one statement. Outside of a transaction its response may be lost, or be out of date when it arrives.
func (c *connection) run(ctx context.Context, execute func() error) error {
	if err := c.fault("before statement", statementWeight); err != nil {
		return err
	}
	if c.inTransaction {
		return execute()
	}
	if err := c.lock(ctx); err != nil {
		return err
	}
	err := execute()
	<-c.world.dbLock
	if err != nil {
		return err
	}
	c.instance.maybeStall(ctx, "after statement", statementWeight)
	return c.fault("after statement", statementWeight)
}

// fault may crash the instance or cut the connection. It returns an error if the connection is lost.
func (c *connection) fault(point string, weight float64) error {
	rates := c.world.scenario.rates
	if c.instance.suffers("crash", point, weight*rates.crash) {
		c.instance.crash()
	}
	c.broken = c.broken || c.instance.isCutOff() || c.instance.suffers("cut", point, weight*rates.cut)
	if c.broken {
		return errors.Join(errConnectionCut, c.end("ROLLBACK"))
	}
	return nil
}

func (c *connection) lock(ctx context.Context) error {
	select {
	case c.world.dbLock <- struct{}{}:
		return nil // The usual case needs no timer.
	default:
	}
	select {
	case c.world.dbLock <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(busyTimeout):
		return sqliteBusyError{}
	}
}

func (c *connection) end(command string) error {
	if !c.inTransaction {
		return nil
	}
	c.world.history.add(c.instance.name, command)
	_, err := c.world.db.exec(command, nil)
	c.inTransaction = false
	<-c.world.dbLock
	return err
}

type statement struct {
	conn  *connection
	query string
}

func (statement) Close() error                               { return nil }
func (statement) NumInput() int                              { return -1 }
func (statement) Exec([]driver.Value) (driver.Result, error) { return nil, errors.ErrUnsupported }
func (statement) Query([]driver.Value) (driver.Rows, error)  { return nil, errors.ErrUnsupported }

func (s statement) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.ExecContext(ctx, s.query, args)
}

func (s statement) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.QueryContext(ctx, s.query, args)
}
