package prefetch_test

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// fault is something that passes by itself.
type fault string

const (
	noFault        fault = "no fault"
	databaseOutage fault = "database outage"
	apiOutage      fault = "API outage"
	lockedRow      fault = "locked row"
	restart        fault = "restart" // It happens in the middle of a database outage.
)

var faults = []fault{noFault, databaseOutage, apiOutage, lockedRow, restart}

// This test looks only at outcomes: which events take effect, and when. It runs the default retry policy on PostgreSQL, in
// virtual time. Each event inserts a row, which may refer to the row of an earlier event. Forty seeds in a row cover all
// combinations of a fault, a depth of such families, and the presence of events that always fail. A seed fixes the
// workload, but not the jitter of the backoffs.
//
// It stays within the limits of docs/reference/guarantees.md: failed events fill no shard, and a fault that stops a parent
// also stops its children.
func TestHealthyEventsOutlastPassingFaults(t *testing.T) {
	t.Parallel()
	seeds := 20
	if need.Long() {
		seeds = 200
	}
	for seed := range seeds {
		s := &shop{
			random: rand.New(rand.NewPCG(uint64(seed), 0)),
			fault:  faults[seed%len(faults)], levels: 1 + seed/len(faults)%4, hasBadEvents: (seed+seed/20)%2 == 1,
		}
		t.Run(fmt.Sprintf("%d,%s,%d levels,bad events=%t", seed, s.fault, s.levels, s.hasBadEvents), func(t *testing.T) {
			s.database = testdb.Create(t, testdb.PGX)
			synctest.Test(t, s.run)
		})
	}
}

// shop is a service with its broker, its poison queue and its dependencies.
type shop struct {
	*testing.T
	random       *rand.Rand
	fault        fault
	levels       int
	hasBadEvents bool

	database    *testdb.Database
	broker      *aheadtest.Broker
	concurrency int

	isFaulty  atomic.Bool
	hasStruck atomic.Bool
	faultEnd  chan struct{}
	poisoned  deadLetters
}

const (
	shopShards = 4

	// longestRound is the sum of the default backoffs, with their greatest jitter.
	longestRound = 19 * time.Second

	// The timeouts are those that the manual suggests.
	attemptTimeout, lockTimeout = 30 * time.Second, 5 * time.Second
)

func (s *shop) run(t *testing.T) {
	s.T, s.broker, s.faultEnd = t, aheadtest.New(shopShards), make(chan struct{})
	s.concurrency = pick(s.random, 2, 4, 8)
	db := s.database.Open(t)
	testdb.Exec(t, db, "CREATE TABLE nodes (id text PRIMARY KEY, parent text REFERENCES nodes)")
	store, spareStore := s.openStore(), s.openStore()
	stop := s.start(store)

	if s.hasBadEvents {
		for i := range 6 * s.concurrency {
			s.send(newNode(fmt.Sprint("bad", i), noParent))
		}
		time.Sleep(time.Second)
	}
	var healthy []*message.Message
	for len(healthy) < 10*s.concurrency {
		healthy = append(healthy, s.family(fmt.Sprint("root", len(healthy)), noParent, s.levels)...)
	}
	length := s.faultLength()
	s.isFaulty.Store(true)
	for _, event := range healthy {
		s.send(event)
		time.Sleep(length / 2 / time.Duration(len(healthy)))
	}
	if s.fault == restart {
		stop()
		stop = s.start(spareStore)
	}
	time.Sleep(length / 2)
	s.isFaulty.Store(false)
	close(s.faultEnd)

	// A waiting message pauses for up to 3 s. A child that has come before its parent then has backoffs of its own.
	time.Sleep(5 * time.Second)
	roots := slices.DeleteFunc(slices.Clone(healthy), func(event *message.Message) bool { return len(event.Payload) > 0 })
	lateRoots := len(roots) - s.count(db, "parent IS NULL")
	time.Sleep(time.Duration(s.levels-1) * longestRound)
	late := len(healthy) - s.count(db, "true")
	s.broker.AwaitAcks(t)
	stop()

	require.Empty(t, slices.DeleteFunc(s.poisoned.ids, isBad), "healthy events are poisoned")
	require.Equal(t, len(healthy), s.count(db, "true"), "healthy events are lost")
	require.Zero(t, lateRoots, "healthy entities do not resume")
	require.True(t, s.fault == noFault || s.hasStruck.Load(), "the fault has not struck")
	// A grandchild can use up its uncounted retries during its parent's backoffs. It then queues behind the bad events.
	if mayQueue := s.hasBadEvents && s.levels > 2; !mayQueue {
		require.Zero(t, late, "children do not follow their parents")
	}
}

func isBad(id string) bool { return strings.HasPrefix(id, "bad") }

func (s *shop) faultLength() time.Duration {
	switch s.fault {
	case noFault: // The events form a backlog.
		return 0
	case lockedRow: // The second one outlasts all attempts of a message.
		return pick(s.random, 20*time.Second, 15*time.Minute)
	default:
		return pick(s.random, time.Second, 10*time.Second, time.Minute)
	}
}

// family returns the events of a tree, each parent before its children.
func (s *shop) family(id, parent string, levels int) []*message.Message {
	events := []*message.Message{newNode(id, parent)}
	if levels > 1 {
		for child := range 1 + s.random.IntN(12/s.levels) {
			events = append(events, s.family(fmt.Sprint(id, "-", child), id, levels-1)...)
		}
	}
	return events
}

const noParent = ""

// newNode returns the event of an entity whose row refers to that of parent.
func newNode(id, parent string) *message.Message {
	event := message.NewMessage(id, []byte(parent))
	event.Metadata["entity"] = id
	return event
}

func (s *shop) send(event *message.Message) { s.broker.Add(s.random.IntN(shopShards), event) }

func (s *shop) count(db *sql.DB, condition string) (n int) {
	require.NoError(s, db.QueryRowContext(s.Context(), "SELECT count(*) FROM nodes WHERE "+condition).Scan(&n))
	return n
}

// strikes reports whether the caller meets one of the faults now, and records it if so.
func (s *shop) strikes(faults ...fault) bool {
	if !s.isFaulty.Load() || !slices.Contains(faults, s.fault) {
		return false
	}
	s.hasStruck.Store(true)
	return true
}

func (s *shop) openStore() *deduplicator.Store {
	pool := s.database.Open(s)
	pool.SetMaxOpenConns(s.concurrency + 4)
	db := sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(pool), func(_ context.Context, e sqlhook.Event) error {
		if (e.Step == sqlhook.Begin || e.Step == sqlhook.Statement) && s.strikes(databaseOutage, restart) {
			return &pgconn.PgError{Code: "57P03", Message: "the database system is in recovery mode"}
		}
		return nil
	}))
	db.SetMaxOpenConns(s.concurrency + 4)
	db.SetMaxIdleConns(s.concurrency + 4)
	s.Cleanup(func() { require.NoError(s, db.Close()) })
	return testdb.Must(deduplicator.Open(s.Context(), db))(s)
}

// start runs an instance of the service.
func (s *shop) start(store *deduplicator.Store) (stop func()) {
	quiet, entity := middleware.Logger(watermill.NopLogger{}), ordering.FromMetadata("entity")
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(store, &s.poisoned, nil, "poison", quiet))(s),
		watermillmw.Timeout(attemptTimeout),
		testdb.Must(middleware.NewPartitioning(entity, middleware.Concurrency(s.concurrency), quiet))(s),
		testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(s),
	)
	handler := router.AddConsumerHandler("nodes", "nodes", s, s.handle)
	closeRouter := routers.Run(s, router)
	return func() {
		handler.Stop() // First, because a closing Router makes new messages wait for a mutex, which stops the clock.
		wait.Receive(s, "the handler to stop", handler.Stopped())
		closeRouter()
	}
}

func (s *shop) handle(msg *message.Message) error {
	ctx := msg.Context()
	switch {
	case isBad(msg.UUID):
		return errAPI
	case s.strikes(apiOutage):
		return deduplicator.ErrUnavailable
	case s.strikes(lockedRow): // A real lock would stop the clock.
		select {
		case <-s.faultEnd:
		case <-time.After(lockTimeout):
			return &pgconn.PgError{Code: "55P03", Message: "canceling statement due to lock timeout"}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO nodes VALUES ($1, NULLIF($2, ''))", msg.UUID, string(msg.Payload))
	async.Pause(ctx, 5*time.Millisecond) // Statements take no virtual time.
	return err
}

func (s *shop) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	return s.broker.Subscribe(ctx, topic)
}

// Close leaves the broker open for the next instance.
func (s *shop) Close() error { return nil }
