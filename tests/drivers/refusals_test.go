package drivers_test

import (
	"database/sql"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// bookkeeper is a service whose events are SQL statements, which its handler runs. Its database is real, and its time is
// virtual.
type bookkeeper struct {
	*testing.T
	db          *sql.DB
	broker      *aheadtest.Broker
	deadLetters atomic.Int64
	events      int

	// badDataTime is enough to set any number of events with bad data aside. In an outage, far fewer are.
	badDataTime time.Duration
}

// onBookkeepers runs a test under the middlewares and under the plugin.
func onBookkeepers[D any](
	t *testing.T, create func(*testing.T) D, test func(t *testing.T, database D, start func(*sql.DB) *bookkeeper),
) {
	t.Helper()
	for name, install := range map[string]func(*bookkeeper, *message.Router){
		"middlewares": (*bookkeeper).addMiddlewares, "plugin": (*bookkeeper).addPlugin,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := create(t)
			synctest.Test(t, func(t *testing.T) {
				test(t, database, func(db *sql.DB) *bookkeeper {
					k := &bookkeeper{T: t, db: db, broker: aheadtest.NewSingleShard()}
					router := testdb.Must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))(t)
					access.Use(t, db)
					install(k, router)
					router.AddConsumerHandler("bookkeeper", "bookings", k.broker, book)
					routers.Run(t, router)
					return k
				})
			})
		})
	}
}

const bookingConcurrency = 4

var bookingID = deduplicator.FromMetadata("id")

func (k *bookkeeper) addMiddlewares(router *message.Router) {
	k.badDataTime = 30 * time.Second
	store, quiet := teststore.Open(k.T, k.db), middleware.Logger(watermill.NopLogger{})
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(store, k, nil, "poison", quiet))(k),
		testdb.Must(middleware.NewPartitioning(ordering.FromMetadata("id"), middleware.Concurrency(bookingConcurrency), quiet))(k),
		testdb.Must(middleware.NewDeduplication(store, bookingID, quiet))(k))
}

func (k *bookkeeper) addPlugin(router *message.Router) {
	k.badDataTime = 1500 * time.Millisecond // The breaker lets more events through with each second.
	router.AddPlugin(middleware.Deduplicate(teststore.Open(k.T, k.db), bookingID,
		middleware.KeepOrder(ordering.FromMetadata("id")), middleware.Concurrency(bookingConcurrency),
		middleware.Logger(watermill.NopLogger{})))
}

func book(msg *message.Message) error {
	return access.Run(msg.Context(), func(tx access.Session) error {
		for statement := range strings.SplitSeq(string(msg.Payload), ";") {
			if _, err := tx.ExecContext(msg.Context(), statement); err != nil {
				return err
			}
		}
		return nil
	})
}

// Publish is the poison queue.
func (k *bookkeeper) Publish(_ string, messages ...*message.Message) error {
	k.deadLetters.Add(int64(len(messages)))
	return nil
}

func (k *bookkeeper) Close() error { return nil }

// sendRounds sends n rounds of events, each of an entity of its own.
func (k *bookkeeper) sendRounds(n int, payloads ...string) {
	for range n {
		for _, payload := range payloads {
			k.events++
			msg := message.NewMessage(fmt.Sprint(k.events), []byte(payload))
			msg.Metadata.Set("id", msg.UUID)
			k.broker.Send(msg)
		}
	}
}

// setAside returns how many events are poisoned or held.
func (k *bookkeeper) setAside() int {
	return int(k.deadLetters.Load()) + testdb.Count(k, k.db, "SELECT COUNT(*) FROM held_messages")
}

// wantNothingBooked checks that a fault has stopped every event so far.
func (k *bookkeeper) wantNothingBooked() {
	k.Helper()
	testdb.Want(k, k.db, 0, "SELECT COUNT(*) FROM bookings")
}

// eventCounts says how many events have taken effect, and how many are poisoned or held.
type eventCounts struct{ booked, setAside int }

// awaitOutcome waits until the broker has no event left, and checks what has become of them.
func (k *bookkeeper) awaitOutcome(want eventCounts) {
	k.Helper()
	k.broker.AwaitAcks(k)
	testdb.Want(k, k.db, want.booked, "SELECT COUNT(*) FROM bookings")
	require.Equal(k, want.setAside, k.setAside())
}

const (
	createBookings = "CREATE TABLE bookings (month int, amount int CHECK (amount > 0))"
	inJanuary      = "INSERT INTO bookings VALUES (1, 1)"
	inFebruary     = "INSERT INTO bookings VALUES (2, 1)"
	badAmount      = "INSERT INTO bookings VALUES (1, -1)"
)

func onlyJanuary(t *testing.T) *testdb.Database {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	testdb.Exec(t, database.Open(t), createBookings+" PARTITION BY RANGE (month);"+
		"CREATE TABLE january PARTITION OF bookings FOR VALUES FROM (1) TO (2)")
	return database
}

func TestMissingPartitionSetsFewMessagesAside(t *testing.T) {
	t.Parallel()
	onBookkeepers(t, onlyJanuary, func(t *testing.T, database *testdb.Database, start func(*sql.DB) *bookkeeper) {
		k := start(database.Open(t))
		k.sendRounds(40, inFebruary)
		time.Sleep(k.badDataTime)
		require.LessOrEqual(t, k.setAside(), 20)

		testdb.Exec(t, k.db, "CREATE TABLE february PARTITION OF bookings FOR VALUES FROM (2) TO (3)")
		k.broker.AwaitAcks(t)
		time.Sleep(time.Minute) // The plugin retries what it has held.
		booked := testdb.Count(t, k.db, "SELECT COUNT(*) FROM bookings")
		require.GreaterOrEqual(t, booked, 20)
		require.Equal(t, 40, booked+k.setAside())
	})
}

func TestMessagesThatNoPartitionWillTakeAreSetAside(t *testing.T) {
	t.Parallel()
	onBookkeepers(t, onlyJanuary, func(t *testing.T, database *testdb.Database, start func(*sql.DB) *bookkeeper) {
		k := start(database.Open(t))
		k.sendRounds(20, inFebruary, inJanuary, badAmount, inJanuary)
		k.awaitOutcome(eventCounts{booked: 40, setAside: 40})
	})
}

func TestViolatedCheckStillSetsManyMessagesAsideAtOnce(t *testing.T) {
	t.Parallel()
	onBookkeepers(t, onlyJanuary, func(t *testing.T, database *testdb.Database, start func(*sql.DB) *bookkeeper) {
		k := start(database.Open(t))
		k.sendRounds(40, badAmount)
		time.Sleep(k.badDataTime)
		require.Equal(t, 40, k.setAside())
	})
}

func TestMessagesWaitForTheQuotaOfUpdates(t *testing.T) {
	t.Parallel()
	create := func(t *testing.T) *testdb.Account {
		t.Helper()
		return testdb.NewAccount(t, testdb.Create(t, testdb.MySQL))
	}
	onBookkeepers(t, create, func(t *testing.T, account *testdb.Account, start func(*sql.DB) *bookkeeper) {
		k := start(account.Open(t))
		testdb.Exec(t, k.db, createBookings)
		account.UseUp(t, testdb.Updates)
		k.sendRounds(10, inJanuary, inJanuary, inJanuary, badAmount)
		time.Sleep(time.Minute)
		require.Zero(t, k.setAside())
		k.wantNothingBooked()

		account.Lift(t)
		k.awaitOutcome(eventCounts{booked: 30, setAside: 10})
	})
}

// TEST_MATRIX=mysql runs this on MySQL itself, whose error differs from MariaDB's.
func TestMessagesWaitForARowThatNoWaitFindsLocked(t *testing.T) {
	t.Parallel()
	create := func(t *testing.T) *testdb.Database {
		t.Helper()
		return testdb.Create(t, testdb.MySQL)
	}
	onBookkeepers(t, create, func(t *testing.T, database *testdb.Database, start func(*sql.DB) *bookkeeper) {
		k := start(database.Open(t))
		testdb.Exec(t, k.db, createBookings)
		testdb.Exec(t, k.db, "CREATE TABLE accounts (id int PRIMARY KEY)")
		testdb.Exec(t, k.db, "INSERT INTO accounts VALUES (1)")
		job := testdb.Must(database.Open(t).BeginTx(t.Context(), nil))(t)
		testdb.Must(job.ExecContext(t.Context(), "DELETE FROM accounts"))(t)
		const lock = "SELECT id FROM accounts WHERE id = 1 FOR UPDATE NOWAIT;"
		k.sendRounds(5, lock+inJanuary, lock+inJanuary, lock+badAmount)
		time.Sleep(40 * time.Second)
		require.Zero(t, k.setAside())
		k.wantNothingBooked()

		require.NoError(t, job.Rollback())
		k.awaitOutcome(eventCounts{booked: 10, setAside: 5})
	})
}

// The tests above run again here, with a repository on the handle of middleware.JoinDB in place of middleware.Tx.
func TestRefusalsThroughJoinDB(t *testing.T) {
	t.Parallel()
	access.Rotate(t, 0,
		TestMessagesWaitForARowThatNoWaitFindsLocked,
		TestMessagesWaitForTheQuotaOfUpdates,
		TestMissingPartitionSetsFewMessagesAside,
		TestViolatedCheckStillSetsManyMessagesAsideAtOnce,
		TestMessagesThatNoPartitionWillTakeAreSetAside,
	)
}
