package sqlshard

import (
	"context"
	"database/sql"
	"fmt"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var tableNames = []string{"sqlshard_shards", "sqlshard_messages", "sqlshard_groups"}

// checkLocks refuses a database in which two instances can lock the same row.
func checkLocks(ctx context.Context, db *sql.DB, dialect sqldb.Dialect) error {
	if dialect == sqldb.SQLite {
		return fmt.Errorf("%w: Config.DB is SQLite, where the lock of one shard would stop every handler; use PostgreSQL, MySQL or MariaDB", ordering.ErrInvalidOption)
	}
	if dialect == sqldb.PostgreSQL {
		return nil
	}
	found, err := sqldb.Variables(ctx, db, "wsrep_on", "group_replication_single_primary_mode")
	for name, value := range map[string]string{"wsrep_on": "ON", "group_replication_single_primary_mode": "OFF"} {
		if found[name] == value {
			return fmt.Errorf("%w: Config.DB is a cluster in which several nodes write (%s is %s), and a lock holds on one of them alone; use a database with one writer, Kafka or RabbitMQ",
				ordering.ErrInvalidOption, name, value)
		}
	}
	return err
}

// checkCommits refuses MySQL connections that keep a transaction open between statements. A group's rows would not be
// committed, so its messages could be deleted unread.
func checkCommits(ctx context.Context, db *sql.DB) error {
	found, err := sqldb.Variables(ctx, db, "autocommit", "completion_type")
	switch {
	case found["autocommit"] == "OFF":
		return fmt.Errorf("%w: Config.DB has autocommit off, so new groups are not stored and polls miss new messages; "+
			"add autocommit=1 to the DSN", ordering.ErrInvalidOption)
	case found["completion_type"] == "CHAIN":
		return fmt.Errorf("%w: Config.DB has completion_type CHAIN, so each commit opens a transaction that nobody ends; "+
			"add completion_type=NO_CHAIN to the DSN", ordering.ErrInvalidOption)
	}
	return err
}

// checkEngines refuses MySQL tables without transactions. Two instances would read one shard, and a subscriber that
// sees a publisher's new offset before its messages would skip them.
func checkEngines(ctx context.Context, db *sql.DB) error {
	tables, err := sqldb.NonTransactionalTables(ctx, db, "")
	for _, table := range tables {
		if slices.Contains(tableNames, table.Name) {
			return fmt.Errorf("%w: table %s of Config.DB uses %s, which has no transactions, so messages can be lost or "+
				"reordered; run ALTER TABLE %[2]s ENGINE = InnoDB", ordering.ErrInvalidOption, table.Name, table.Engine)
		}
	}
	return err
}

// durabilityWarnings names the settings and tables with which a crash of the database loses published messages.
func durabilityWarnings(ctx context.Context, db *sql.DB, dialect sqldb.Dialect) ([]string, error) {
	var warnings []string
	settings, err := sqldb.UnsafeSettings(ctx, db, dialect)
	for _, setting := range settings {
		warnings = append(warnings, fmt.Sprintf("sqlshard: %s is %s: a crash of the database can lose published "+
			"messages; set it to %s", setting.Name, setting.Value, setting.Safe))
	}
	if err != nil || dialect != sqldb.PostgreSQL {
		return warnings, err
	}
	unlogged, err := sqldb.UnloggedTables(ctx, db, tableNames)
	for _, table := range unlogged {
		warnings = append(warnings, fmt.Sprintf("sqlshard: a crash or failover empties the unlogged table %s, which "+
			"loses messages; run ALTER TABLE %[1]s SET LOGGED", table))
	}
	return warnings, err
}
