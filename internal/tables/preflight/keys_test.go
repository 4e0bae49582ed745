package preflight_test

import (
	"database/sql"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/preflight"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// warnedTables returns the tables whose keys the warnings name.
func warnedTables(warnings []string) (tables []string) {
	for _, warning := range warnings {
		if strings.Contains(warning, "primary key") {
			tables = append(tables, strings.Fields(warning)[1])
		}
	}
	return tables
}

// keyChange is a change of one table, whose name stands in the statements as T.
type keyChange struct {
	name, table, statements string
	isHarmful               bool
}

const (
	keys, versions   = "processed_messages", "entity_versions"
	copyWithoutKey   = "CREATE TABLE copied AS SELECT * FROM T; DROP TABLE T; ALTER TABLE copied RENAME TO T"
	replaceOnMySQL   = "ALTER TABLE T DROP PRIMARY KEY, ADD PRIMARY KEY "
	partitionOnMySQL = "ALTER TABLE T TABLESPACE innodb_file_per_table PARTITION BY "
	dropOnPostgres   = "ALTER TABLE T DROP CONSTRAINT T_pkey; "

	caselessOnPostgres = "CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false); "
)

// recreateOnSQLite gives the entity of entity_versions a collation. SQLite cannot alter a column.
func recreateOnSQLite(collation string) string {
	return "DROP TABLE T; CREATE TABLE T (consumer_name TEXT NOT NULL, entity TEXT NOT NULL COLLATE " + collation +
		", version INTEGER NOT NULL, previous INTEGER, PRIMARY KEY (consumer_name, entity)) WITHOUT ROWID"
}

var keyChangesOnAll = []keyChange{
	{"copied without its key", versions, copyWithoutKey, true},
	{"a unique index in its place", versions, copyWithoutKey + "; CREATE UNIQUE INDEX other ON T (entity, consumer_name)", false},
	{"an ordinary index in its place", versions, copyWithoutKey + "; CREATE INDEX other ON T (entity, consumer_name)", true},
	{"a wider index in its place", versions, copyWithoutKey + "; CREATE UNIQUE INDEX other ON T (entity, consumer_name, version)", true},
	{"a wider index beside it", versions, "CREATE UNIQUE INDEX other ON T (entity, consumer_name, version)", false},
	{"a narrower index beside it", keys, "CREATE UNIQUE INDEX other ON T (message_key)", true},
}

var keyChanges = map[sqldb.Dialect][]keyChange{
	sqldb.MySQL: {
		{"partitioned by date", keys, replaceOnMySQL + "(message_key, consumer_name, processed_at);" +
			partitionOnMySQL + "RANGE (TO_DAYS(processed_at)) (PARTITION rest VALUES LESS THAN MAXVALUE)", true},
		{"partitioned by key", keys, partitionOnMySQL + "KEY (message_key) PARTITIONS 2", false},
		{"a shortened key", versions, replaceOnMySQL + "(consumer_name, entity(50))", true},
		{"a shortened column", versions, "ALTER TABLE T MODIFY entity varbinary(50) NOT NULL", true},
		{"a longer column", versions, "ALTER TABLE T MODIFY entity varbinary(500) NOT NULL", false},
		{"a column that ignores case", versions, "ALTER TABLE T MODIFY entity varchar(255) COLLATE utf8mb4_general_ci NOT NULL", true},
		{"a name in upper case", keys, "ALTER TABLE T CHANGE message_key MESSAGE_KEY varbinary(255) NOT NULL", false},
		{"numbered rows", keys, "ALTER TABLE T DROP PRIMARY KEY, ADD id serial PRIMARY KEY, ADD UNIQUE (consumer_name, message_key)", false},
		{"numbered rows only", keys, "ALTER TABLE T DROP PRIMARY KEY, ADD id serial PRIMARY KEY", true},
		{"a date beside a generated number", "output_messages", replaceOnMySQL + "(number, stored_at)", false},
		{"a view", keys, "RENAME TABLE T TO renamed; CREATE VIEW T AS SELECT * FROM renamed", false},
	},
	sqldb.PostgreSQL: {
		{"a date in the key", keys, dropOnPostgres + "ALTER TABLE T ADD PRIMARY KEY (message_key, consumer_name, processed_at)", true},
		{"an included column", keys, dropOnPostgres + "ALTER TABLE T ADD PRIMARY KEY (message_key, consumer_name) INCLUDE (fingerprint)", false},
		{"a deferrable key", keys, dropOnPostgres + "ALTER TABLE T ADD PRIMARY KEY (message_key, consumer_name) DEFERRABLE", true},
		{"a partial index", keys, dropOnPostgres + "CREATE UNIQUE INDEX ON T (message_key, consumer_name) WHERE fingerprint IS NULL", true},
		{"partitioned by key", keys, "ALTER TABLE T RENAME TO renamed;" +
			"CREATE TABLE T (LIKE renamed INCLUDING ALL) PARTITION BY HASH (message_key);" +
			"CREATE TABLE part PARTITION OF T FOR VALUES WITH (MODULUS 1, REMAINDER 0)", false},
		{"keys only within each date", keys, "ALTER TABLE T RENAME TO renamed;" +
			"CREATE TABLE T (LIKE renamed) PARTITION BY RANGE (processed_at);" +
			"CREATE TABLE part PARTITION OF T (PRIMARY KEY (message_key, consumer_name)) DEFAULT", true},
		{"another sort order", versions, `ALTER TABLE T ALTER entity TYPE text COLLATE "und-x-icu"`, false},
		{"a column that ignores case", versions, caselessOnPostgres + "ALTER TABLE T ALTER entity TYPE text COLLATE caseless", true},
		{"an index that ignores case", versions, caselessOnPostgres + "CREATE UNIQUE INDEX ON T (consumer_name, entity COLLATE caseless)", true},
	},
	sqldb.SQLite: {
		{"a column that ignores case", versions, recreateOnSQLite("NOCASE"), true},
		{"a column that names the default collation", versions, recreateOnSQLite("binary"), false},
		{"an index that ignores case", versions, "CREATE UNIQUE INDEX other ON T (consumer_name, entity COLLATE NOCASE)", true},
	},
}

// changeAndOpen makes a change to a new store, and opens it again.
func (c keyChange) changeAndOpen(t *testing.T, db *sql.DB, prefix string) *deduplicator.Store {
	t.Helper()
	options := []deduplicator.Option{deduplicator.Prefix(prefix)}
	if c.table == keys || c.table == versions {
		options = append(options, deduplicator.MinimalTables())
	}
	open(t, db, options...)
	name := strings.NewReplacer(" T ", " "+prefix+c.table+" ", " T_", " "+prefix+c.table+"_")
	for _, statement := range sqldb.Statements(c.statements) {
		exec(t, db, name.Replace(statement+" "))
	}
	return open(t, db, options...)
}

func TestOnlyAHarmfulChangeOfAKeyGetsAWarning(t *testing.T) {
	t.Parallel()
	for _, driver := range testdb.Servers {
		t.Run(driver.Name, func(t *testing.T) {
			t.Parallel()
			for _, change := range slices.Concat(keyChangesOnAll, keyChanges[driver.Dialect]) {
				t.Run(change.name, func(t *testing.T) {
					var want []string
					if change.isHarmful {
						want = []string{"inbox_" + change.table}
					}
					db := testdb.Open(t, driver)
					// From version 16 on, the catalog lists the ICU collation "unicode" even in a build without ICU.
					const icuCollations = "SELECT COUNT(*) FROM pg_collation WHERE collname = 'und-x-icu'"
					if strings.Contains(change.statements, "icu") && count(t, db, icuCollations) == 0 {
						t.Skip("this PostgreSQL was built without ICU, so it has no such collation")
					}
					assert.Equal(t, want, warnedTables(change.changeAndOpen(t, db, "inbox_").Warnings()))
				})
			}
		})
	}
}

func TestKeyOfEachTableIsChecked(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		store := open(t, db)
		require.Empty(t, warnedTables(store.Warnings()))

		tables := schema.Tables(database.Driver.Dialect, schema.Latest())
		for _, table := range tables {
			for _, statement := range sqldb.Statements(copyWithoutKey) {
				exec(t, db, strings.ReplaceAll(statement+" ", " T ", " "+table+" "))
			}
		}
		require.Equal(t, tables, warnedTables(must(preflight.ChangedKeys(t.Context(), core.StoreOf(store).Database(), schema.Latest()))(t)))

		const named = "table processed_messages lacks its primary key (message_key, consumer_name)"
		if database.Driver.Dialect == sqldb.PostgreSQL {
			wantWarning(t, core.StoreOf(open(t, db)), named)
		} else { // These cannot prepare the store's statements.
			wantOpenRefused(t, db, deduplicator.ErrSchema, named, "databases.md#a-changed-primary-key")
		}
	})
}

func TestKeysAreFoundInTheSchemaOfThePrefix(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		db, prefix := database.Open(t), testdb.Create(t, database.Driver).Name+".Inbox_"
		options := []deduplicator.Option{deduplicator.Prefix(prefix), deduplicator.MinimalTables()}
		store := open(t, db, options...)
		require.Empty(t, warnedTables(store.Warnings()))
		exec(t, db, "CREATE UNIQUE INDEX other ON "+core.StoreOf(store).Database().Table(versions)+" (entity)")
		require.Equal(t, []string{prefix + versions}, warnedTables(open(t, db, options...).Warnings()))
	})
}

// Under the option Partitions, the claim names no key, so a partition's changed key lets duplicates through.
func TestKeyOfEachPartitionIsChecked(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.PGX)
	if count(t, db, "SELECT current_setting('server_version_num')::int") < 150000 || testdb.OnCitus() {
		t.Skip("Partitions needs PostgreSQL 15, without Citus")
	}
	options := []deduplicator.Option{deduplicator.Retention(time.Hour), deduplicator.Partitions()}
	require.Empty(t, warnedTables(open(t, db, options...).Warnings()))
	exec(t, db, "ALTER TABLE processed_messages_ring_7 DROP CONSTRAINT processed_messages_ring_7_pkey,"+
		" ADD PRIMARY KEY (message_key, consumer_name, processed_at)")
	require.Equal(t, []string{keys}, warnedTables(open(t, db, options...).Warnings()))
}

func TestSystemVersioningGetsNoWarning(t *testing.T) {
	t.Parallel()
	if !testdb.IsMariaDB(testdb.MySQL) {
		t.Skip("only MariaDB has system versioning")
	}
	change := keyChange{table: keys, statements: "ALTER TABLE T ADD since timestamp(6) GENERATED ALWAYS AS ROW START INVISIBLE," +
		" ADD until timestamp(6) GENERATED ALWAYS AS ROW END INVISIBLE, ADD PERIOD FOR SYSTEM_TIME (since, until), ADD SYSTEM VERSIONING"}
	const noPrefix = ""
	require.Empty(t, warnedTables(change.changeAndOpen(t, testdb.Open(t, testdb.MySQL), noPrefix).Warnings()))
}

func TestKeysAreCheckedThroughAPoolerByARoleWithoutDDL(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	admin := database.Open(t)
	open(t, admin)
	exec(t, admin, "ALTER TABLE entity_versions DROP CONSTRAINT entity_versions_pkey")
	require.Equal(t, []string{versions}, warnedTables(open(t, database.With(t, "role", writer(t, database)).Open(t)).Warnings()))

	pooled := database.ThroughPgBouncer(t).With(t, "default_query_exec_mode", "exec")
	require.Equal(t, []string{versions}, warnedTables(open(t, pooled.Open(t)).Warnings()))
}
