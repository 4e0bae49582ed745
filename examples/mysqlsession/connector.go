// Package mysqlsession clears the tenant of a MySQL or MariaDB session before its connection is reused. Copy it, and see
// docs/guides/tenants.md#mysql-and-mariadb. The suite tests/drivers/tenants runs it.
package mysqlsession

import (
	"context"
	"database/sql/driver"
)

// ResettingConnector adds a ResetSession hook to MySQL's driver, which has no option for one. Pass it to sql.OpenDB.
//
// The hook must not set a tenant. If its reset fails, it must return driver.ErrBadConn, because database/sql ignores any
// other error.
//
// Handlers can do without the hook if their middleware defers the reset, as setMySQLTenant in
// tests/drivers/tenants/sample_test.go does. If the transaction ends before that reset, as after a cancelled attempt, the
// library closes the connection. Outside handlers, it does so only if you pass the pool to RunInTx. So if requests call
// BeginTx, or pass a handle of JoinDB to RunInTx, only the hook is safe: a deadlock or a cancellation can end their
// transaction before a deferred reset.
type ResettingConnector struct {
	driver.Connector // from mysql.NewConnector

	// Reset is the statement that runs before a connection is reused, such as "SET @tenant = NULL".
	Reset string
}

// Connect opens a connection that has the hook.
func (c ResettingConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return &resettingConn{conn.(mysqlConn), c.Reset}, nil
}

type mysqlConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.Pinger
	driver.ExecerContext
	driver.QueryerContext
	driver.NamedValueChecker
	driver.Validator
}

type resettingConn struct {
	mysqlConn
	reset string
}

func (c *resettingConn) ResetSession(ctx context.Context) error {
	if _, err := c.ExecContext(ctx, c.reset, nil); err != nil {
		return driver.ErrBadConn // After any other error, database/sql would use the connection.
	}
	return nil
}
