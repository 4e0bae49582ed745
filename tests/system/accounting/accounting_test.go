package accounting_test

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Each set-up gets good, duplicate, late, flaky and bad events, through a database outage, a kill and a restart.
func TestEveryMessageIsAccountedFor(t *testing.T) {
	t.Parallel()
	setups := quickSetups()
	if need.Long() {
		setups = allSetups()
	}
	eachSetup(t, setups, func(t *trial) {
		add := t.traffic.add
		settle := func() { t.awaitEffects(t.traffic.predict(t.protection.rule)) }

		instance := t.start()
		first := add(1, 1, healthy)
		t.send(first, first, add(1, 3, healthy), add(1, 2, healthy), add(2, 1, flaky), add(2, 2, healthy))
		settle()

		t.databaseProxy.Refuse(true)
		t.send(add(1, 4, healthy), first, add(1, 5, healthy), add(3, 2, healthy), add(3, 1, healthy), add(3, 3, healthy))
		time.Sleep(t.outage())
		t.databaseProxy.Refuse(false)
		settle()

		t.whileHandlerRuns(add(4, 1, healthy), instance.Kill)
		instance = t.start()
		settle()

		longError := verbose
		if t.clients.isUnchanged && t.protection.isWatermills {
			longError = permanent
		}
		t.send(add(1, 6, permanent), add(1, 7, healthy), add(2, 3, longError), add(5, 1, unreadable), add(3, 4, failing), first)
		instance.Terminate()
		t.start()

		t.repairAndAccountForAll()
		if t.protection.isPlain {
			t.checkPoisonLog()
		}
		if t.protection.Name == watermillStack.Name && t.server != services.Postgres { // That broker delivers nothing in the outage.
			gaveUp := regexp.MustCompile("Handler returned error.*database is not available")
			require.True(t, slices.ContainsFunc(t.stopAll(), gaveUp.MatchString), "the outage must outlast the Retry")
		}
	})
}

// outage returns how long the database stays away.
func (t *trial) outage() time.Duration {
	if t.server == services.AMQP4 && t.clients.existingQueue == "quorum" && t.protection.isWatermills {
		return 400 * time.Second // The Retry gives up more often than the 20 deliveries that such a queue allows.
	}
	return outage
}

// waitingHandlers counts the transactions that wait for a test's lock on the effects.
const waitingHandlers = "SELECT COUNT(*) FROM pg_locks WHERE relation = 'effects'::regclass AND NOT granted"

// whileHandlerRuns sends an event, and calls interrupt while the event's transaction is open.
func (t *trial) whileHandlerRuns(e event, interrupt func()) {
	lock := must(t.db.BeginTx(t.Context(), nil))(t)
	must(lock.ExecContext(t.Context(), "LOCK TABLE effects"))(t)
	t.send(e)
	testdb.Await(t, t.db, 1, waitingHandlers)
	interrupt()
	require.NoError(t, lock.Rollback())
}

// checkPoisonLog expects the log to say of the bad events, and of no others, that they have been poisoned.
func (t *trial) checkPoisonLog() {
	log := t.stopAll()
	for _, e := range t.traffic {
		// The guide to tenants puts a prefix before the entity.
		entity := regexp.MustCompile(fmt.Sprintf(`entity=(\S+:)?order-%d\b`, e.order))
		isLogged := slices.ContainsFunc(log, func(line string) bool {
			has := func(field string, id int) bool { return strings.Contains(line+" ", fmt.Sprint(field, id, " ")) }
			return strings.Contains(line, "Message poisoned") && has("uuid=uuid-", e.id) && entity.MatchString(line)
		})
		require.Equal(t, e.isBad(), isLogged, "whether event %+v is logged as poisoned", e)
	}
}
