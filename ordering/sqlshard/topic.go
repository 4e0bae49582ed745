package sqlshard

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// topics is what a publisher and a subscriber share.
type topics struct {
	Config
	dialect sqldb.Dialect
	largest int      // statement that the server takes, in bytes
	shards  sync.Map // topic to number of shards, where that is known

	warnings []string // about the database's settings
}

var topicName = regexp.MustCompile(`^[A-Za-z0-9\-$:._]{1,255}$`)

// initialize makes topic exist and returns its number of shards.
func (t *topics) initialize(ctx context.Context, topic string) (int, error) {
	if known, ok := t.shards.Load(topic); ok {
		return known.(int), nil //nolint:forcetypeassert // nothing else is stored
	}
	if !topicName.MatchString(topic) {
		return 0, fmt.Errorf("%w: topic %q must have 1 to 255 characters of A-Z a-z 0-9 - $ : . _", ordering.ErrInvalidOption, topic)
	}
	for tries := 1; ; tries++ {
		var count int
		err := t.DB.QueryRowContext(ctx, t.dialect.Rebind("SELECT COUNT(*) FROM sqlshard_shards WHERE topic = ?"), topic).Scan(&count)
		switch {
		case err != nil:
			return 0, err
		case count > 0 && t.Shards != 0 && count != t.Shards:
			return 0, fmt.Errorf("%w: topic %q has %d shards, Config.Shards is %d", ordering.ErrShards, topic, count, t.Shards)
		case count > 0:
			t.shards.Store(topic, count)
			return count, nil
		}
		offsets, err := t.usedOffsets(ctx, topic, cmp.Or(t.Shards, 8))
		if err != nil {
			return 0, err
		}
		// All rows in one statement, which fails as a whole when another instance was faster, whatever its
		// number of shards, and on MySQL also as a deadlock of those that waited for one that gave up.
		if err := t.insert(ctx, "INSERT INTO sqlshard_shards (last_offset, topic, shard) VALUES ", "", offsets, topic); err != nil && tries == 10 {
			return 0, err
		}
	}
}

// usedOffsets returns the offset after which each shard of a new topic starts. That is 0, unless a deleted topic of the
// same name has left rows behind. A consumer group would take new messages up to its old offset for acknowledged, and
// an old message would block the publisher that is given its offset.
func (t *topics) usedOffsets(ctx context.Context, topic string, shards int) ([]int64, error) {
	const query = `SELECT shard, MAX(acked_offset) FROM sqlshard_groups WHERE topic = ? GROUP BY shard
		UNION ALL SELECT shard, MAX(message_offset) FROM sqlshard_messages WHERE topic = ? GROUP BY shard`
	offsets := make([]int64, shards)
	rows, err := t.DB.QueryContext(ctx, t.dialect.Rebind(query), topic, topic)
	err = sqldb.EachRow(rows, err, func() error {
		var shard uint
		var offset int64
		err := rows.Scan(&shard, &offset)
		if shard < uint(len(offsets)) {
			offsets[shard] = max(offsets[shard], offset)
		}
		return err
	})
	if sqldb.PermissionDenied(err) {
		// A publisher with DDL permission works without reading these tables. Subscribers report a group that is ahead.
		return offsets, nil
	}
	return offsets, err
}

// join records the group, so that messages are kept for it.
func (t *topics) join(ctx context.Context, topic string) (shards int, err error) {
	if shards, err = t.initialize(ctx, topic); err != nil {
		return 0, err
	}
	// An insert would wait for rows that are there and locked by running handlers.
	var recorded int
	query := t.dialect.Rebind("SELECT COUNT(*) FROM sqlshard_groups WHERE consumer_group = ? AND topic = ?")
	if err := t.DB.QueryRowContext(ctx, query, t.Group, topic).Scan(&recorded); err != nil || recorded == shards {
		return shards, err
	}
	unlessThere := " ON CONFLICT DO NOTHING"
	if t.dialect == sqldb.MySQL {
		unlessThere = " ON DUPLICATE KEY UPDATE topic = VALUES(topic)"
	}
	return shards, sqldb.Retry(ctx, connectTimeout, func() error {
		return t.insert(ctx, "INSERT INTO sqlshard_groups (acked_offset, consumer_group, topic, shard) VALUES ", unlessThere, make([]int64, shards), t.Group, topic)
	})
}

// insert adds a row for each shard. Its last column is the shard, and its first one that shard's offset.
func (t *topics) insert(ctx context.Context, statement, end string, offsets []int64, values ...any) error {
	row := "(?" + strings.Repeat(", ?", len(values)+1) + ")"
	var args []any
	for shard, offset := range offsets {
		args = append(append(append(args, offset), values...), shard)
	}
	query := statement + strings.Repeat(row+", ", len(offsets)-1) + row + end
	_, err := t.DB.ExecContext(ctx, t.dialect.Rebind(query), args...)
	return err
}

// checkGroups returns an error if a consumer group has acknowledged an offset that its shard has not given out, so that
// the group skips new messages. One statement reads both offsets, because a turn can move past an older last_offset.
func (t *topics) checkGroups(ctx context.Context, topic string) error {
	const query = `SELECT consumer_group, shard, acked_offset FROM sqlshard_groups JOIN sqlshard_shards USING (topic, shard)
		WHERE topic = ? AND acked_offset > last_offset ORDER BY consumer_group, shard LIMIT 1`
	var group string
	var shard, acked int64
	switch err := t.DB.QueryRowContext(ctx, t.dialect.Rebind(query), topic).Scan(&group, &shard, &acked); {
	case errors.Is(err, sql.ErrNoRows):
		return nil
	case err != nil:
		return err
	}
	return fmt.Errorf("consumer group %q is ahead of shard %d, and skips its messages up to offset %d; "+
		"to read them, set its acked_offset for that shard to 0 in sqlshard_groups before the shard catches up", group, shard, acked)
}

// deleteBatch is how many messages one statement deletes.
const deleteBatch = 1000

// clean deletes what all groups have acknowledged of a shard. It calls progress before each batch.
func (t *topics) clean(ctx context.Context, topic string, shard int, progress func()) error {
	for {
		progress()
		first, acked, err := t.deletable(ctx, t.DB, topic, shard)
		if err != nil || first == 0 || first > acked {
			return err
		}
		if err := t.cleanBatch(ctx, topic, shard); err != nil || first+deleteBatch > acked {
			return err
		}
	}
}

// cleanBatch reads the range again in the transaction that deletes it, because a failover gives offsets out again.
func (t *topics) cleanBatch(ctx context.Context, topic string, shard int) error {
	tx, err := t.begin(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // after Commit it does nothing
	if t.dialect == sqldb.PostgreSQL {
		// If this connection is lost before the commit, the locks on the deleted rows would block all later cleaning.
		if _, err := tx.ExecContext(ctx, "SELECT "+endIfSilent); err != nil {
			return err
		}
	}
	first, acked, err := t.deletable(ctx, tx, topic, shard)
	if err != nil {
		return err
	}
	const remove = "DELETE FROM sqlshard_messages WHERE topic = ? AND shard = ? AND message_offset BETWEEN ? AND ?"
	if _, err := tx.ExecContext(ctx, t.dialect.Rebind(remove), topic, shard, first, min(acked, first+deleteBatch-1)); err != nil {
		return err
	}
	return tx.Commit()
}

// deletable returns the offset of a shard's first message, or 0, and the offset that all groups have acknowledged.
func (t *topics) deletable(ctx context.Context, db sqldb.Querier, topic string, shard int) (first, acked int64, err error) {
	const query = `SELECT COALESCE((SELECT MIN(message_offset) FROM sqlshard_messages WHERE topic = ? AND shard = ?), 0),
		COALESCE((SELECT MIN(acked_offset) FROM sqlshard_groups WHERE topic = ? AND shard = ?), 0)`
	err = db.QueryRowContext(ctx, t.dialect.Rebind(query), topic, shard, topic, shard).Scan(&first, &acked)
	return first, acked, err
}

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
