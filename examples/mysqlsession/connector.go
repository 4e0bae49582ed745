// Package mysqlsession clears the tenant of a MySQL or MariaDB session before its connection is reused. Copy it, and see
// docs/guides/tenants.md#mysql-and-mariadb. The suite tests/drivers/tenants runs it.
package mysqlsession

import (
	"context"
	"database/sql/driver"
)

// ResettingConnector adds a ResetSession hook to MySQL's driver, which has no option for one. Pass it to sql.OpenDB.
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
