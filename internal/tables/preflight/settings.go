package preflight

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// checkSettings returns a [sqldb.Refusal] for a setting that loses or doubles effects or cannot work, and warns of
// those that may be harmless. It runs before any table is created.
func (c *checker) checkSettings(ctx context.Context) error {
	if size := sqldb.PoolSize(c.db); size > 1 && c.options.MaxTransactions >= size {
		c.warn(fmt.Sprintf("MaxTransactions is %d and the pool has %d connections, so heartbeats and the outbox starve "+
			"under load; give the pool two connections more than that", c.options.MaxTransactions, size))
	}
	if err := c.checkDurability(ctx); err != nil {
		return err
	}
	if err := c.checkLockTimeouts(ctx); err != nil {
		return err
	}
	if err := c.checkGroupReplication(ctx); err != nil {
		return err
	}
	switch c.db.Dialect {
	case sqldb.PostgreSQL:
		return c.checkPostgresSettings(ctx)
	case sqldb.MySQL:
		return c.checkMySQLSettings(ctx)
	default:
		return c.checkSQLiteSettings(ctx)
	}
}

func (c *checker) checkDurability(ctx context.Context) error {
	settings, err := sqldb.UnsafeSettings(ctx, c.db.DB, c.db.Dialect)
	for _, setting := range settings {
		c.warn(fmt.Sprintf("%s is %s: a crash of the database can lose the effects of acknowledged messages; set it to %s",
			setting.Name, setting.Value, setting.Safe))
	}
	return err
}

func (c *checker) checkPostgresSettings(ctx context.Context) error {
	var major int
	err := c.db.QueryRowContext(ctx, "SELECT current_setting('server_version_num')::int / 10000").Scan(&major)
	if err != nil {
		return err
	}
	if c.options.Partitions && major < 15 {
		return sqldb.Refusal(fmt.Sprintf("Partitions: it needs PostgreSQL 15 or newer, got %d; "+
			"leave the option out, and Retention deletes old keys", major))
	}
	return nil
}

func (c *checker) checkMySQLSettings(ctx context.Context) error {
	found, err := sqldb.Variables(ctx, c.db.DB,
		"log_bin", "sql_log_bin", "binlog_format", "completion_type", "sql_mode", "sql_safe_updates")
	if err != nil {
		return err
	}
	logsStatements := found["log_bin"] == "ON" && found["sql_log_bin"] == "ON" && found["binlog_format"] == "STATEMENT"
	switch {
	case found["completion_type"] == "CHAIN":
		return sqldb.Refusal("completion_type is CHAIN: each commit opens a transaction that nobody ends, " +
			"and later writes on that connection can be lost; add completion_type=NO_CHAIN to the DSN")
	case strings.Contains(found["sql_mode"], "EMPTY_STRING_IS_NULL"):
		return sqldb.Refusal("sql_mode has EMPTY_STRING_IS_NULL, with which failed messages and outputs cannot be stored; " +
			"set sql_mode without it in the DSN")
	case found["sql_safe_updates"] == "ON" && c.server.MariaDB:
		return sqldb.Refusal("sql_safe_updates is ON, and in safe update mode MariaDB refuses statements of the store; " +
			"add sql_safe_updates=0 to the DSN")
	case logsStatements && c.options.Isolation == sql.LevelReadCommitted:
		return sqldb.Refusal("binlog_format is STATEMENT, with which InnoDB refuses all writes at read committed; " +
			"set it to ROW or MIXED")
	case logsStatements:
		c.warn("binlog_format is STATEMENT: Retention and the actions of operators fail; set it to ROW or MIXED")
	}
	if waitPoint := c.server.SemiSync.EarlyWaitPoint; waitPoint != "" {
		c.warn(waitPoint + " is AFTER_COMMIT: the outbox can publish an output before a replica has its transaction, " +
			"which a failover then takes back; set it to AFTER_SYNC")
	}
	if found["completion_type"] == "RELEASE" {
		c.warn("completion_type is RELEASE: each commit closes its connection; add completion_type=NO_CHAIN to the DSN")
	}
	if found["sql_safe_updates"] == "ON" {
		c.warn("sql_safe_updates is on: the server may refuse to delete sent outputs, which are then sent again, " +
			"and old keys; add sql_safe_updates=0 to the DSN")
	}
	return nil
}

func (c *checker) checkSQLiteSettings(ctx context.Context) error {
	var mode string
	err := sqldb.Retry(ctx, 5*time.Second, func() error {
		return c.db.QueryRowContext(ctx, "PRAGMA journal_mode").Scan(&mode)
	})
	if mode == "off" {
		return sqldb.Refusal("journal_mode is OFF, with which a failed handler cannot be rolled back; use WAL")
	}
	return err
}

// checkGroupReplication is [checker.checkSettings] for a member of MySQL's Group Replication. A group with a single primary
// needs no check: a new primary takes no writes, and so no claims, until it has applied all that its predecessor committed.
func (c *checker) checkGroupReplication(ctx context.Context) error {
	if sqldb.ProductOf(c.db).Cluster != sqldb.GroupReplication {
		return nil
	}
	const (
		singlePrimary = "group_replication_single_primary_mode"
		consistency   = "group_replication_consistency"
		strictChecks  = "group_replication_enforce_update_everywhere_checks"
	)
	found, err := sqldb.Variables(ctx, c.db.DB, singlePrimary, consistency, strictChecks)
	if err != nil || found[singlePrimary] != "OFF" {
		return err
	}
	if found[strictChecks] == "ON" && c.options.Isolation == sql.LevelSerializable {
		return sqldb.Refusal("Isolation is serializable, at which Group Replication refuses all writes while " +
			strictChecks + " is ON; use read committed or repeatable read, or a single primary")
	}
	// Group Replication's conflict detection (certification) catches two claims of one key. It does not catch a hold
	// check that has missed a row which another primary has written.
	if level := found[consistency]; !slices.Contains([]string{"BEFORE", "AFTER", "BEFORE_AND_AFTER"}, level) {
		c.warn(fmt.Sprintf("%s is %s and the group has several primaries: one that lags misses what another has just "+
			"held or stored, so an entity's events and outputs can be reordered; add %[1]s=%%27BEFORE%%27 to the DSN",
			consistency, level))
	}
	return nil
}

// checkDriver warns of a driver whose error codes cannot be read, and notes one that hides a failed commit.
func (c *checker) checkDriver(ctx context.Context) error {
	faults, err := sqldb.ProbeDriver(ctx, c.db.DB, c.db.Dialect)
	if err != nil {
		return err
	}
	c.server.SilentRollback, c.server.HidesTxEnd = faults.SilentRollback, faults.HidesTxEnd
	if faults.UnreadableError != nil {
		c.warn(fmt.Sprintf("the database's error codes cannot be read from errors of type %T, which driver %T returns, so "+
			"lock waits, deadlocks and serialization failures use up a message's attempts; use pgx, lib/pq, "+
			"go-sql-driver/mysql or modernc.org/sqlite, and make a wrapper keep their errors with %%w",
			faults.UnreadableError, c.db.Driver()))
	}
	return nil
}
