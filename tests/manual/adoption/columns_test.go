package adoption_test

import (
	"cmp"
	"database/sql"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

const (
	adoptingPage = "../../../docs/start/adopting.md"
	existingRows = 20
	uuidFormat   = "0b8e6a52-7c1d-4f3a-9e55-%012d"
)

// idColumn is a column of ids or keys in the service's own table.
type idColumn struct {
	sqlType    string
	format     string // makes the id in a message from a number
	literal    string // makes the column's value from that id; by default, quotes do
	conversion string // the row of the page's table that the column needs, if any
}

func (c idColumn) id(n int) string    { return fmt.Sprintf(c.format, n) }
func (c idColumn) value(n int) string { return fmt.Sprintf(cmp.Or(c.literal, "'%s'"), c.id(n)) }

func idColumns(driver testdb.Driver) []idColumn {
	columns := []idColumn{{sqlType: "bigint", format: "%d"}, {sqlType: "char(36)", format: uuidFormat}}
	uuid := idColumn{sqlType: "uuid", format: uuidFormat}
	if driver.Dialect == sqldb.PostgreSQL {
		return append(columns, uuid)
	}
	server := "MySQL"
	if testdb.IsMariaDB(driver) {
		server, columns = "MariaDB", append(columns, uuid)
	}
	return append(columns,
		idColumn{sqlType: "varchar(36) CHARACTER SET latin1", format: "café-%d"},
		idColumn{"binary(16)", uuidFormat, "UNHEX(REPLACE('%s', '-', ''))", "a UUID in `BINARY(16)` on " + server},
	)
}

// versionColumn is a column of versions in the service's own table.
type versionColumn struct {
	sqlType, value string
	conversion     string        // as in idColumn
	unit           time.Duration // of the messages' versions, if they are times
	version        int64         // what a message has for the value
}

var counter = versionColumn{sqlType: "int", value: "5", version: 5}

// timeColumns are for sessions that are nine hours ahead of UTC.
func timeColumns(driver testdb.Driver) []versionColumn {
	noon := time.Date(2026, 9, 1, 12, 0, 0, 0, time.UTC)
	exact := noon.Add(123457 * time.Microsecond).UnixNano()
	if driver.Dialect == sqldb.PostgreSQL {
		return []versionColumn{
			{"timestamptz", "'2026-09-01 21:00:00.123457'", "`timestamptz`", time.Nanosecond, exact},
			{"timestamptz(0)", "'2026-09-01 21:00:00'", "`timestamptz`", time.Millisecond, noon.UnixMilli()},
		}
	}
	return []versionColumn{
		{"datetime(6)", "'2026-09-01 12:00:00.123457'", "`DATETIME` in UTC", time.Nanosecond, exact},
		{"datetime", "'2026-09-01 12:00:00'", "`DATETIME` in UTC", time.Millisecond, noon.UnixMilli()},
		{"timestamp(6)", "'2026-09-01 21:00:00.123457'", "`TIMESTAMP` on MySQL and MariaDB", time.Nanosecond, exact},
	}
}

// converted returns the expression for a column from a row of the page's table. Without a row, it returns the column.
func converted(t *testing.T, column, row string) string {
	t.Helper()
	if row == "" {
		return column
	}
	match := regexp.MustCompile(regexp.QuoteMeta("| "+row+" | ") + "`(.*)`").FindStringSubmatch(manual.Read(t, adoptingPage))
	require.NotNil(t, match, "no conversion for %s", row)
	return strings.Replace(match[1], "(id", "("+column, 1)
}

// copyVersions fills the table orders, and runs the page's statement for one order and then for all.
func copyVersions(t *testing.T, driver testdb.Driver, ids idColumn, versions versionColumn) *app.App {
	t.Helper()
	label, setting, zone := "PostgreSQL", "timezone", "Asia/Tokyo"
	if driver.Dialect == sqldb.MySQL {
		label, setting, zone = "MySQL and MariaDB", "time_zone", "'+09:00'"
	}
	a := app.New(t, testdb.Create(t, driver).With(t, setting, zone), deduplicator.MinimalTables())
	// A column named like the store's must not make the statement ambiguous.
	testdb.Exec(t, a.DB, "CREATE TABLE orders (id "+ids.sqlType+" PRIMARY KEY, revision "+versions.sqlType+", version int)")
	for n := range existingRows {
		testdb.Exec(t, a.DB, "INSERT INTO orders VALUES ("+ids.value(n)+", "+versions.value+", 0)")
	}

	revision := converted(t, "revision", versions.conversion)
	if versions.unit == time.Millisecond {
		revision += " / 1000000"
	}
	copyOne := strings.NewReplacer("(id", "("+converted(t, "id", ids.conversion), "revision", revision).Replace(documentedSQL(t, label))
	var first string
	require.NoError(t, a.DB.QueryRow("SELECT id FROM orders LIMIT 1").Scan(&first))
	testdb.Exec(t, a.DB, copyOne, first)
	testdb.Want(t, a.DB, 1, "SELECT COUNT(*) FROM entity_versions")
	testdb.Exec(t, a.DB, strings.NewReplacer("WHERE id = $1", "", "WHERE id = ?", "").Replace(copyOne))
	return a
}

func versionCheck(t *testing.T, entity string, version int64) string {
	return strings.NewReplacer("order-7", entity, "42", fmt.Sprint(version)).Replace(documentedSQL(t, "must return 0"))
}

func TestCopiedVersionsAdmitOnlyNewerEvents(t *testing.T) {
	t.Parallel()
	run := func(driver testdb.Driver, ids idColumn, versions versionColumn) {
		t.Run(driver.Name+"/"+ids.sqlType+","+versions.sqlType, func(t *testing.T) {
			t.Parallel()
			a, q := copyVersions(t, driver, ids, versions), make(queue)
			testdb.Want(t, a.DB, 0, versionCheck(t, ids.id(7), versions.version))

			version := app.Number
			if versions.unit == time.Nanosecond {
				version = ordering.VersionFromTime(func(msg *message.Message) (time.Time, error) {
					nanoseconds, err := app.Number(msg)
					return time.Unix(0, nanoseconds), err
				})
			}
			q.consume(t, plainRouter(t, a, testdb.Must(middleware.NewStaleRejection(a.Store, app.Entity, version))(t)), a.Handle)
			stored := int(versions.version)
			for n := range existingRows {
				q.deliverNumbered(t, ids.id(n), stored-1, stored, stored+1)
				require.Equal(t, []int{stored + 1}, a.Effects(t, ids.id(n)))
			}
		})
	}
	for _, driver := range testdb.Remote {
		for _, ids := range idColumns(driver) {
			run(driver, ids, counter)
		}
		for _, versions := range timeColumns(driver) {
			run(driver, idColumns(driver)[0], versions)
		}
	}
}

func TestCheckRevealsAWrongCopyOfVersions(t *testing.T) {
	t.Parallel()
	ids, unconverted := idColumn{sqlType: "char(36)", format: uuidFormat}, timeColumns(testdb.MySQL)[0]
	unconverted.conversion = ""
	a := copyVersions(t, testdb.MySQL, ids, unconverted)
	require.NotZero(t, testdb.Count(t, a.DB, versionCheck(t, ids.id(7), unconverted.version)))

	otherSpelling := versionCheck(t, strings.ToUpper(ids.id(7)), unconverted.version)
	require.ErrorIs(t, a.DB.QueryRow(otherSpelling).Scan(new(int64)), sql.ErrNoRows)
}

func TestCopiedKeysAdmitOnlyNewEvents(t *testing.T) {
	t.Parallel()
	for _, driver := range testdb.Remote {
		for _, keys := range idColumns(driver) {
			t.Run(driver.Name+"/"+keys.sqlType, func(t *testing.T) {
				t.Parallel()
				a, q := app.New(t, testdb.Create(t, driver), deduplicator.Prefix("inbox_"), deduplicator.MinimalTables()), make(queue)
				testdb.Exec(t, a.DB, "CREATE TABLE processed_messages (consumer_name varchar(40), message_key "+keys.sqlType+")")
				for n := range existingRows {
					testdb.Exec(t, a.DB, "INSERT INTO processed_messages VALUES ('stock', "+keys.value(n)+")")
				}
				check := strings.Replace(documentedSQL(t, "must return 1"), "event-1", keys.id(1), 1)
				testdb.Want(t, a.DB, 0, check)

				_, script, _ := strings.Cut(manual.Read(t, adoptingPage), "-- "+string(driver.Dialect)+"\n")
				script, _, _ = strings.Cut(script, "```")
				script = strings.Replace(script, "(message_key", "("+converted(t, "message_key", keys.conversion), 1)
				for _, statement := range sqldb.Statements(script) {
					testdb.Exec(t, a.DB, statement)
				}
				testdb.Want(t, a.DB, 1, check)

				q.consume(t, plainRouter(t, a), a.Handle)
				for n := range existingRows + 1 {
					event := app.Event("order", n)
					event.Metadata.Set("event_id", keys.id(n))
					q.send(t, event)
				}
				require.Equal(t, []int{existingRows}, a.Effects(t, "order"))
			})
		}
	}
}
