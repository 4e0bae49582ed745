package preflight

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// timeout is a server's setting, as the pool's connections have it.
type timeout struct {
	name   string
	length time.Duration
}

// checkLockTimeouts warns if a statement timeout, which some hosts set, ends a wait for a lock before the lock timeout
// does. The wait then fails like a slow statement, and so uses up a message's attempts.
func (c *checker) checkLockTimeouts(ctx context.Context) (err error) {
	var statement timeout
	var lockSettings []string // the lock timeouts that are not shorter than the statement timeout
	switch c.db.Dialect {
	case sqldb.PostgreSQL:
		statement, lockSettings, err = c.postgresTimeouts(ctx)
	case sqldb.MySQL:
		statement, lockSettings, err = c.mysqlTimeouts(ctx)
	case sqldb.SQLite:
		// SQLite has no statement timeout.
	}
	if statement.length > 0 && len(lockSettings) > 0 {
		c.warn(fmt.Sprintf("%s is %v and ends a wait for a lock, so healthy messages are poisoned or held while a migration "+
			"locks their rows; set %s below it (docs/operations/running.md#lock-timeouts)",
			statement.name, statement.length, strings.Join(lockSettings, " and ")))
	}
	return err
}

// postgresTimeouts takes the shorter of the limits on a statement and, since version 17, on a transaction.
func (c *checker) postgresTimeouts(ctx context.Context) (statement timeout, lockSettings []string, err error) {
	var milliseconds int64
	err = c.db.QueryRowContext(ctx, "SELECT name, setting::bigint FROM pg_settings"+
		" WHERE name IN ('statement_timeout', 'transaction_timeout') ORDER BY setting = '0', 2 LIMIT 1").
		Scan(&statement.name, &milliseconds)
	statement.length = time.Duration(milliseconds) * time.Millisecond
	if c.server.LockWait == 0 || c.server.LockWait >= statement.length {
		lockSettings = []string{"lock_timeout"}
	}
	return statement, lockSettings, err
}

func (c *checker) mysqlTimeouts(ctx context.Context) (statement timeout, lockSettings []string, err error) {
	const rows, tables = "innodb_lock_wait_timeout", "lock_wait_timeout"
	name, unit := "max_execution_time", "ms" // MySQL's limit for each SELECT, including a locking one.
	if c.server.MariaDB {
		name, unit = "max_statement_time", "s"
	}
	found, err := sqldb.Variables(ctx, c.db.DB, name, rows, tables)
	length, _ := time.ParseDuration(found[name] + unit) // A server that lacks the variable has no limit.
	for _, setting := range []string{rows, tables} {
		if wait, _ := time.ParseDuration(found[setting] + "s"); wait >= length {
			lockSettings = append(lockSettings, setting)
		}
	}
	return timeout{name, length}, lockSettings, err
}
