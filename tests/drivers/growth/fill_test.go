package growth_test

import (
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

const (
	handler   = "stock"
	retention = 24 * time.Hour
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }

// growingTables are the tables that grow with messages or entities. Each has the columns and values of an insert from a
// source with the columns i (a number), h (a handler), k (a key), e (an entity), o (a topic) and t (a time).
var growingTables = map[string]struct{ columns, values string }{
	"processed_messages": {"consumer_name, message_key, processed_at", "h, k, t"},
	"entity_versions":    {"consumer_name, entity, version", "h, k, 1"},
	"entity_sequences":   {"consumer_name, entity, last_number", "h, k, 1"},
	"producer_streams":   {"consumer_name, producer, entity, epoch, highest, seen", "h, 'shop', k, 1, 1, 1"},
	"trail":              {"consumer_name, entity, message_key, number, stale, done_at", "h, e, k, 1, false, t"},
	"external_effects": {
		"idempotency_key, consumer_name, message_key, effect, state, token, attempts, lease_until, first_tried_at",
		"k, h, k, 'mail', 'succeeded', k, 1, t, t",
	},
	"held_messages": {
		"consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid, metadata, payload, cause",
		"h, k, e, i, 'permanent', '', 1, t, 'orders', k, '{}', '', ''",
	},
	"skipped_messages": {
		"id, consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid, metadata, payload," +
			" cause, skipped_at, action",
		"-i, h, k, e, i, 'permanent', '', 1, t, 'orders', k, '{}', '', '', t, 'skip'",
	},
	"output_messages": {
		"consumer_name, entity, topic, uuid, metadata, payload, error, stored_at, due_at",
		"h, e, o, k, '{}', '', '', t, t",
	},
	"scheduled_messages": {
		"consumer_name, entity, topic, message_key, uuid, metadata, payload, stored_at, due_at",
		"h, e, 'invoices', k, k, '{}', '', t, '2100-01-01 00:00:00'",
	},
}

// situation says who owns the rows, and what the database's statistics know of them.
type situation struct {
	name            string
	handler, entity string // SQL for row i of SIZE
	analyzedPercent int    // of the rows, which are inserted before the tables are analyzed
}

// filledStore is a database with the store's tables, whose statistics change only through analyze.
type filledStore struct {
	*testdb.Database
	db      *sql.DB
	size    int
	options []deduplicator.Option
}

func newStore(t *testing.T, driver testdb.Driver, size int, options ...deduplicator.Option) *filledStore {
	t.Helper()
	if driver.Dialect == sqldb.MySQL && !testdb.IsMariaDB(driver) || testdb.OnCitus() {
		t.Skip("neither MySQL nor Citus reports all that a statement has read and returned")
	}
	s := &filledStore{Database: testdb.Create(t, driver), size: size, options: append(options, deduplicator.Retention(retention))}
	if driver == testdb.SQLite {
		s.DSN = testdb.SQLiteDSN(s.Name, time.Minute)
	}
	s.db = s.Open(t)
	must(deduplicator.Open(t.Context(), s.db, s.options...))(t)
	testdb.Exec(t, s.db, "CREATE TABLE numbered (i integer PRIMARY KEY)")
	testdb.Exec(t, s.db, "INSERT INTO numbered SELECT i FROM "+testdb.Numbers(max(size, expiredRows)))
	for table := range growingTables {
		switch driver.Dialect {
		case sqldb.PostgreSQL:
			rows, err := s.db.QueryContext(t.Context(), "SELECT CAST(oid AS regclass) FROM pg_class WHERE relkind = 'r'"+
				" AND (oid = to_regclass($1) OR pg_partition_root(oid) = to_regclass($1))", table)
			for _, part := range must(sqldb.Column[string](rows, err))(t) {
				testdb.Exec(t, s.db, "ALTER TABLE "+part+" SET (autovacuum_enabled = false)")
			}
		case sqldb.MySQL:
			testdb.Exec(t, s.db, "ALTER TABLE "+table+" STATS_AUTO_RECALC = 0")
		case sqldb.SQLite:
		}
	}
	return s
}

// fill gives each growing table s.size rows that have not expired.
func (s *filledStore) fill(t *testing.T, of situation) *filledStore {
	t.Helper()
	analyzed := s.size * of.analyzedPercent / 100
	rows := rows{handler: of.handler, entity: of.entity, topic: deadTopic, prefix: "old", age: time.Hour}
	for table := range growingTables {
		s.insert(t, table, rows.numbered(1, analyzed))
		s.analyze(t, table)
		s.insert(t, table, rows.numbered(analyzed+1, s.size))
	}
	return s
}

func (s *filledStore) analyze(t *testing.T, table string) {
	t.Helper()
	if s.Driver.Dialect == sqldb.MySQL {
		table = "TABLE " + table
	}
	testdb.Exec(t, s.db, "ANALYZE "+table)
}

// rows describes rows for any of the growing tables.
type rows struct {
	handler, entity string // SQL for row i of SIZE
	topic           string // of outputs
	prefix          string // of the keys
	age             time.Duration
	first, last     int
}

func (r rows) numbered(first, last int) rows {
	r.first, r.last = first, last
	return r
}

func (s *filledStore) insert(t *testing.T, table string, r rows) {
	t.Helper()
	of := growingTables[table]
	testdb.Exec(t, s.db, "INSERT INTO "+table+" ("+of.columns+") SELECT "+of.values+" FROM "+s.source(r))
}

// source returns the rows as a derived table. Their times are a millisecond apart.
func (s *filledStore) source(r rows) string {
	at := s.Driver.Dialect.FromEpoch(fmt.Sprintf("%d + i * 1000", time.Now().Add(-r.age).UnixMicro()))
	source := fmt.Sprintf("(SELECT i, %s AS h, CONCAT('%s', i) AS k, %s AS e, '%s' AS o, %s AS t"+
		" FROM numbered WHERE i BETWEEN %d AND %d) s", r.handler, r.prefix, r.entity, r.topic, at, r.first, r.last)
	return strings.ReplaceAll(source, "SIZE", fmt.Sprint(s.size))
}
