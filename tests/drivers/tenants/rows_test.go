package tenants_test

import (
	"database/sql"
	"regexp"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

const (
	guide = "../../../docs/guides/tenants.md"

	insertReservation = "INSERT INTO reservations (order_id, event_id) VALUES ($1, $2)"
)

// printedSQL returns the first SQL block of a page that contains marker.
func printedSQL(t *testing.T, page, marker string) string {
	match := regexp.MustCompile("```sql\n([^`]*" + marker + "[^`]*)```").FindStringSubmatch(manual.Read(t, page))
	require.NotNil(t, match, "%s has no SQL block with %q", page, marker)
	return match[1]
}

// createReservations creates the guide's table, and its table sent_events. It returns the database as the
// service's role reaches it, and a pool that sees the rows of all tenants.
func createReservations(t *testing.T) (service *testdb.Database, admin *sql.DB) {
	database := testdb.Create(t, testdb.PGX)
	admin = database.Open(t)
	createRole(t, admin, database.Name, database.Name)
	service = database.With(t, "user", database.Name).With(t, "password", database.Name)
	testdb.Exec(t, service.Open(t), printedSQL(t, guide, "CREATE POLICY"))
	testdb.Exec(t, admin, "CREATE TABLE sent_events (event_id text, tenant text)")
	return service, admin
}

// rowsFound returns how many rows the guide's query with the given marker finds.
func rowsFound(t *testing.T, admin *sql.DB, marker string) int {
	return testdb.Count(t, admin, "SELECT count(*) FROM ("+strings.TrimRight(printedSQL(t, guide, marker), ";\n")+") found")
}

func TestSampleKeepsTenantsWithEqualIDsApart(t *testing.T) {
	t.Parallel()
	database, admin := createReservations(t)
	db, broker, router := middleware.JoinDB(database.Open(t)), aheadtest.New(1), message.NewDefaultRouter(nil)
	addSample(router, testdb.Must(deduplicator.Open(t.Context(), db))(t), discard{}, broker, "poison")
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		visible, err := valueOf(db.QueryRowContext(msg.Context(), "SELECT count(*) FROM reservations"))
		if err != nil {
			return err
		}
		assert.Equal(t, "0", visible)
		_, err = db.ExecContext(msg.Context(), insertReservation, "1", "1")
		return err
	})
	routers.Run(t, router)
	for _, tenant := range []string{"eu", "us", "", "eu"} {
		broker.Add(0, newEvent(tenant, "1", "1"))
		broker.AwaitAcks(t)
	}
	owners := admin.QueryRow("SELECT string_agg(tenant, ' ' ORDER BY tenant) FROM reservations")
	assert.Equal(t, "eu us", testdb.Must(valueOf(owners))(t))

	// A statement without a tenant can neither read nor write.
	testdb.Want(t, db, 0, "SELECT count(*) FROM reservations")
	_, err := db.Exec(insertReservation, "2", "2")
	assert.Error(t, err)
}

func TestQueriesOfTheSecurityNoticeFindMisplacedRows(t *testing.T) {
	t.Parallel()
	_, admin := createReservations(t)
	testdb.Exec(t, admin, `CREATE TABLE orders (id text, tenant text);
		ALTER TABLE reservations ALTER tenant DROP NOT NULL, DROP CONSTRAINT reservations_tenant_check;
		INSERT INTO orders VALUES ('a', 'eu'), ('b', 'us');
		INSERT INTO sent_events VALUES ('1', 'eu'), ('2', 'us');
		INSERT INTO reservations VALUES ('eu', 'a', '1'), ('us', 'b', '2')`)
	assert.Zero(t, rowsFound(t, admin, "FROM orders"))
	assert.Zero(t, rowsFound(t, admin, "FROM sent_events"))

	// Event 3 ran as another tenant, events 4 and 5 as none, and event 6 has left no row.
	testdb.Exec(t, admin, `INSERT INTO sent_events VALUES ('3', 'eu'), ('4', 'eu'), ('5', 'eu'), ('6', 'eu');
		INSERT INTO reservations VALUES ('us', 'a', '3'), ('', 'a', '4'), (NULL, 'a', '5')`)
	assert.Equal(t, 3, rowsFound(t, admin, "FROM orders"))
	assert.Equal(t, 4, rowsFound(t, admin, "FROM sent_events"))
}
