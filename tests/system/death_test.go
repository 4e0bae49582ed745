package system_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// A worker dies with a message in its hands. What it leaves behind is all or nothing, and its
// successor does the rest. Or it only stands still until broker and database take it for dead,
// and goes on when its successor has done everything. In the short form, the moments take turns on the
// databases and brokers.
func TestAWorkerDiesAtEachMoment(t *testing.T) {
	t.Parallel()
	type site struct {
		driver testdb.Driver
		broker services.Name
	}
	all := []site{{testdb.PGX, services.AMQP}, {testdb.MySQL, services.Kafka}, {testdb.SQLite, services.AMQP}}
	sites := map[string][]site{"killed": all, "frozen": slices.DeleteFunc(slices.Clone(all), func(on site) bool {
		// These databases never end the transaction of a frozen process.
		return on.driver == testdb.SQLite || on.driver == testdb.MySQL && !testdb.IsMariaDB(on.driver)
	})}
	for _, end := range []string{"killed", "frozen"} {
		for i, at := range []struct {
			moment moment
			left   string
		}{
			{received, "0 effects, 0 keys, 0 outputs"},
			{claimed, "0 effects, 0 keys, 0 outputs"},
			{written, "0 effects, 0 keys, 0 outputs"},
			{committing, "0 effects, 0 keys, 0 outputs"},
			{committed, "1 effects, 1 keys, 1 outputs"},
			{sent, "1 effects, 1 keys, 1 outputs"},
		} {
			for _, on := range need.InTurn(i, sites[end]) {
				t.Run(fmt.Sprint(on.driver.Name, "/", end, " when ", at.moment), func(t *testing.T) {
					t.Parallel()
					broker := brokers.Broker{Name: on.broker, Value: services.Value(t, on.broker)}
					tr := newTrial(t, testdb.Create(t, on.driver), broker, "entity")
					tr.Protection = keptOrder
					if end == "frozen" {
						tr.DSN = impatient(t, &testdb.Database{Driver: on.driver, DSN: tr.DSN}).DSN
					}
					for number := range 3 {
						tr.publish(newEvent("entity", number+1))
					}
					tr.Halt, tr.HaltIn = at.moment, "entity/2"
					victim := tr.start("victim")
					victim.Await("halt", func(line string) bool { return strings.HasPrefix(line, halting) })
					if end == "killed" {
						tr.kill("victim")
					}
					if left := tr.state("entity/2"); left != at.left {
						t.Errorf("it leaves %s, want %s", left, at.left)
					}
					tr.Halt = ""
					tr.start("successor")
					tr.finish()
					if end == "frozen" {
						victim.Continue()
						victim.Await("end of the message", func(line string) bool { return line == done+"entity/2" })
						tr.finish()
					}
				})
			}
		}
	}
}

// state says what is durable of an event.
func (tr *trial) state(event string) string {
	tr.Helper()
	var effects, keys, outputs int
	tr.must(tr.db.QueryRowContext(tr.Context(), "SELECT (SELECT COUNT(*) FROM history h WHERE h.number = 2),"+
		" (SELECT COUNT(*) FROM processed_messages WHERE message_key = '"+event+"'), (SELECT COUNT(*) FROM output_messages o, history h WHERE o.uuid = h.output AND h.number = 2)").Scan(&effects, &keys, &outputs))
	return fmt.Sprintf("%d effects, %d keys, %d outputs", effects, keys, outputs)
}

// impatient makes the database end transactions of which it hears nothing for 3 seconds.
func impatient(t *testing.T, database *testdb.Database) *testdb.Database {
	t.Helper()
	if database.Driver.Dialect == sqldb.PostgreSQL {
		return database.With(t, "idle_in_transaction_session_timeout", "3000")
	}
	return database.With(t, "idle_transaction_timeout", "3")
}
