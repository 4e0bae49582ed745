package drivers_test

import (
	"database/sql"
	"encoding/hex"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var rejectStale = middleware.RejectStale(orderOfEvent, ordering.VersionFromMetadata("version"))

// printedSQL returns the blocks of SQL in a section of a page about operations.
func printedSQL(t *testing.T, page, heading string, want int) (blocks []string) {
	t.Helper()
	_, section, _ := strings.Cut(string(testdb.Must(os.ReadFile("../../docs/operations/"+page))(t)), "\n## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, match := range regexp.MustCompile("(?s)```sql\n(.*?)```").FindAllStringSubmatch(section, -1) {
		blocks = append(blocks, match[1])
	}
	require.Len(t, blocks, want, "blocks of SQL under %q", heading)
	return blocks
}

func execAll(t *testing.T, db *sql.DB, script string) {
	t.Helper()
	for _, statement := range sqldb.Statements(script) {
		testdb.Exec(t, db, statement)
	}
}

// repairKey follows the manual's steps for a table. For the table of keys, it returns how many were let through twice.
func repairKey(t *testing.T, db *sql.DB, dialect sqldb.Dialect, table string) (doubled int) {
	t.Helper()
	blocks := printedSQL(t, "incidents.md", "A primary key has changed", 4)
	rename, copies, damage, drop := blocks[0], sqldb.Statements(blocks[1]), sqldb.Statements(blocks[2])[0], blocks[3]
	at := slices.IndexFunc(copies, func(statement string) bool { return strings.Contains(statement, "INTO "+table+" ") })
	require.GreaterOrEqual(t, at, 0, "the manual has no statement for %s", table)
	create := testdb.Must(deduplicator.Schema(deduplicator.Dialect(dialect)))(t)
	if dialect != sqldb.MySQL {
		copies[at], drop = strings.Replace(copies[at], "IGNORE", "", 1), drop+create
	}

	execAll(t, db, strings.Replace(rename, "processed_messages", table, 1)+create+copies[at])
	if table == "processed_messages" {
		doubled = testdb.Count(t, db, "SELECT COUNT(*) FROM ("+damage+") AS damage")
	}
	execAll(t, db, drop)
	return doubled
}

func TestKeysThatWerePartitionedByDateAreRepairedAsPrinted(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	teststore.Open(t, db)
	execAll(t, db, `ALTER TABLE processed_messages DROP PRIMARY KEY, ADD PRIMARY KEY (message_key, consumer_name, processed_at);
		ALTER TABLE processed_messages TABLESPACE innodb_file_per_table
			PARTITION BY RANGE (TO_DAYS(processed_at)) (PARTITION rest VALUES LESS THAN MAXVALUE)`)
	broken := startClerk(t, db, underMiddlewares())
	require.Equal(t, 11, broken.sendAndCountEffects(slices.Concat(fiveOrdersAt(1), fiveOrdersAt(1), fiveOrdersAt(2)[:1])))
	broken.stop()
	require.Len(t, broken.logLinesWith("processed_messages "+saysChanged, "databases.md#a-changed-primary-key"), 1)

	require.Equal(t, 5, repairKey(t, db, sqldb.MySQL, "processed_messages"))
	repaired := startClerk(t, db, underMiddlewares())
	assert.Equal(t, 4, repaired.sendAndCountEffects(slices.Concat(fiveOrdersAt(1), fiveOrdersAt(2), fiveOrdersAt(2))))
	assert.Empty(t, repaired.logLinesAboutTables())
}

func TestShortenedKeyIsRepairedAsPrinted(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	teststore.Open(t, db)
	testdb.Exec(t, db, "ALTER TABLE entity_versions DROP PRIMARY KEY, ADD PRIMARY KEY (consumer_name, entity(50))")
	broken := startClerk(t, db, underMiddlewares(rejectStale))
	require.Equal(t, 1, broken.sendAndCountEffects(fiveOrdersAt(1)[:1]))
	broken.broker.Send(fiveOrdersAt(1)[1]) // It meets the first order's row.
	wait.Until(t, "the second order to wait", func() bool { return len(broken.logLinesWith("compare version")) > 0 })
	broken.stop()
	require.EqualValues(t, 1, broken.effects.Load())
	require.Zero(t, broken.poison.Load())
	require.Len(t, broken.logLinesWith("entity_versions "+saysChanged), 1)

	repairKey(t, db, sqldb.MySQL, "entity_versions")
	repaired := startClerk(t, db, underMiddlewares(rejectStale))
	assert.Equal(t, 5, repaired.sendAndCountEffects(fiveOrdersAt(2)))
	assert.Empty(t, repaired.logLinesAboutTables())
}

func TestRepairKeepsTheMostAdvancedRowOfEachKey(t *testing.T) {
	t.Parallel()
	call := func(key, state string) string {
		return fmt.Sprintf("('%s', 'stock', 'e1', 'pay', '%s', '', '2030-01-01', 1, NULL, NULL, NULL, '2030-01-01')", key, state)
	}
	tables := []struct{ name, kept, older, wanted, oldest string }{
		{"processed_messages", "processed_at = '2030-01-03'", "('stock', 'e1', '2030-01-02', NULL)", "('stock', 'e1', '2030-01-03', NULL)", "('stock', 'e1', '2030-01-01', NULL)"},
		{"entity_versions", "version = 9", "('stock', 'o1', 3, NULL)", "('stock', 'o1', 9, NULL)", "('stock', 'o1', 1, NULL)"},
		{"entity_sequences", "last_number = 9", "('stock', 'o1', 3)", "('stock', 'o1', 9)", "('stock', 'o1', 1)"},
		{"producers", "epoch = 9", "('shop', 3)", "('shop', 9)", "('shop', 1)"},
		{"producer_streams", "highest = 5", "('stock', 'shop', 'o1', 2, 4, 1)", "('stock', 'shop', 'o1', 2, 5, 1)", "('stock', 'shop', 'o1', 1, 9, 1)"},
		{"external_effects", "state = 'succeeded'", call("k", "unknown"), call("k", "succeeded"), call("k", "failed")},
		{"external_effects", "state = 'unknown'", call("k", "failed"), call("k", "unknown"), call("k", "failed")},
	}
	db := testdb.Open(t, testdb.MySQL)
	teststore.Open(t, db)
	for _, table := range tables {
		execAll(t, db, fmt.Sprintf("DELETE FROM %s; ALTER TABLE %[1]s DROP PRIMARY KEY; INSERT INTO %[1]s VALUES %s, %s, %s",
			table.name, table.older, table.wanted, table.oldest))
		repairKey(t, db, sqldb.MySQL, table.name)
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM "+table.name)
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM "+table.name+" WHERE "+table.kept)
	}
	assert.NotContains(t, fmt.Sprint(teststore.Open(t, db).Warnings()), saysChanged)
}

func TestTablesThatWereCopiedWithoutKeysAreRepairedAsPrinted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db, dialect := database.Open(t), database.Driver.Dialect
		before := startClerk(t, db, underMiddlewares(rejectStale))
		require.Equal(t, 5, before.sendAndCountEffects(fiveOrdersAt(2)))
		before.stop()
		for _, table := range []string{"processed_messages", "entity_versions", "external_effects"} {
			execAll(t, db, fmt.Sprintf("CREATE TABLE copied AS SELECT * FROM %s; DROP TABLE %[1]s; ALTER TABLE copied RENAME TO %[1]s", table))
			repairKey(t, db, dialect, table)
		}
		repaired := startClerk(t, db, underMiddlewares(rejectStale))
		assert.Equal(t, 5, repaired.sendAndCountEffects(slices.Concat(fiveOrdersAt(1), fiveOrdersAt(2), fiveOrdersAt(3))))
		assert.Empty(t, repaired.logLinesAboutTables())
		testdb.Want(t, db, 15, "SELECT COUNT(*) FROM processed_messages")
	})
}

// loadAsPgloader copies a table as pgloader 3.6 does with "data only": it sends every binary value in bytea's hexadecimal
// form, whatever the type of the column that receives it, and it leaves the sequences of identity columns as they are.
func loadAsPgloader(t *testing.T, from, to *sql.DB, table string) {
	t.Helper()
	rows := testdb.Must(from.QueryContext(t.Context(), "SELECT * FROM "+table))(t)
	types := testdb.Must(rows.ColumnTypes())(t)
	require.NoError(t, sqldb.EachRow(rows, nil, func() error {
		values, targets := make([]sql.NullString, len(types)), make([]any, len(types))
		for i := range values {
			targets[i] = &values[i]
		}
		require.NoError(t, rows.Scan(targets...))
		var names, literals []string
		for i, column := range types {
			literal := "'" + values[i].String + "'"
			switch kind := column.DatabaseTypeName(); {
			case !values[i].Valid:
				literal = "NULL"
			case kind == "DATETIME":
				literal = "'" + values[i].String + "+00'"
			case kind == "VARBINARY" || strings.HasSuffix(kind, "BLOB"):
				literal = `'\x` + hex.EncodeToString([]byte(values[i].String)) + "'"
			}
			names, literals = append(names, column.Name()), append(literals, literal)
		}
		_, err := to.ExecContext(t.Context(), fmt.Sprintf("INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE VALUES (%s)",
			table, strings.Join(names, ", "), strings.Join(literals, ", ")))
		return err
	}))
}

func TestMoveFromMySQLWorksAsPrinted(t *testing.T) {
	t.Parallel()
	mysql, postgres := testdb.Open(t, testdb.MySQL), testdb.Open(t, testdb.PGX)
	before := startClerk(t, mysql, underPlugin(rejectStale, middleware.Trail()))
	require.Equal(t, 5, before.sendAndCountEffects(fiveOrdersAt(2)))
	before.stop()
	held := teststore.HeldClaim(t, core.StoreOf(before.store), "held")
	storeOutputs := func(c *clerk) {
		now, later := message.NewMessage("now", []byte{0, 0xff}), message.NewMessage("later", nil)
		later.Metadata.Set("_watermill_delayed_until", time.Now().Add(time.Hour).Format(time.RFC3339))
		now.Metadata.Set(ordering.PartitionKeyMetadata, "7")
		later.Metadata.Set(ordering.PartitionKeyMetadata, "7")
		require.NoError(t, sqldb.InTx(t.Context(), c.store.DB(), nil, func(tx *sql.Tx) error {
			return deduplicator.NewOutbox(c.store, c, deduplicator.OutboxLogger(c)).Publish(t.Context(), tx, "parcels", now, later)
		}))
	}
	storeOutputs(before)

	execAll(t, postgres, testdb.Must(deduplicator.Schema(deduplicator.PostgreSQL))(t))
	blocks := printedSQL(t, "storage.md", "Moving from MySQL to PostgreSQL", 2)
	for _, table := range schema.Tables(sqldb.MySQL, schema.Latest()) {
		loadAsPgloader(t, mysql, postgres, table)
		assert.Contains(t, blocks[0], "'"+table+"'")
	}
	testdb.Want(t, postgres, 0, "SELECT COUNT(*) FROM processed_messages WHERE consumer_name = 'stock'")
	testdb.Exec(t, postgres, blocks[0])
	testdb.Exec(t, postgres, blocks[0])
	execAll(t, postgres, blocks[1])

	after := startClerk(t, postgres, underMiddlewares(rejectStale))
	assert.Zero(t, after.sendAndCountEffects(fiveOrdersAt(1)), "stale events")
	assert.Zero(t, startClerk(t, postgres, underMiddlewares()).sendAndCountEffects(fiveOrdersAt(2)), "duplicates")
	assert.Equal(t, 5, after.sendAndCountEffects(fiveOrdersAt(3)))
	assert.Empty(t, after.logLinesAboutTables())

	moved := testdb.Must(core.StoreOf(after.store).Held().Lane(t.Context(), "stock", "held", 1))(t)
	require.Len(t, moved, 1)
	assert.True(t, moved[0].Message.Equals(held.Held.Message))
	assert.EqualValues(t, held.Held.Reason, moved[0].Reason)
	teststore.HeldClaim(t, core.StoreOf(after.store), "held later")
	storeOutputs(after)
	testdb.Want(t, postgres, 2, `SELECT COUNT(DISTINCT number) FROM output_messages WHERE topic = 'parcels' AND payload = '\x00ff'`)
	testdb.Want(t, postgres, 2, "SELECT COUNT(DISTINCT id) FROM scheduled_messages WHERE topic = 'parcels'")
}
