package drivers_test

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

const (
	loyaltyInstances   = 3
	loyaltyPoolSize    = 10
	loyaltyConcurrency = 16
)

// loyaltyService has two handlers on each instance's pool, and one attempt for each message. The handler "sales" books a
// sale and adds a point, and swallows the errors of the latter. The handler "visits" needs no lock, and always has a backlog.
type loyaltyService struct {
	*testing.T
	admin     *sql.DB
	dialect   sqldb.Dialect
	hasPlugin bool

	instances      []loyaltyInstance
	poisoned       atomic.Int64
	visitsSent     atomic.Int64
	hasVisitsEnded atomic.Bool
}

type loyaltyInstance struct {
	sales, visits *aheadtest.Broker
	log           *logs.Recorder
}

func newLoyaltyService(t *testing.T, database *testdb.Database) *loyaltyService {
	t.Helper()
	s := &loyaltyService{T: t, admin: database.Open(t), dialect: database.Driver.Dialect}
	for _, table := range []string{"points", "sales", "visits"} {
		testdb.Exec(t, s.admin, "CREATE TABLE "+table+" (n int)")
	}
	testdb.Exec(t, s.admin, "INSERT INTO points VALUES (0)")
	if s.dialect == sqldb.PostgreSQL {
		testdb.Exec(t, s.admin, "CREATE FUNCTION add_point() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "+addPoint+
			"; RETURN NULL; EXCEPTION WHEN OTHERS THEN RETURN NULL; END $$;"+
			"CREATE TRIGGER add_point AFTER INSERT ON sales FOR EACH ROW EXECUTE FUNCTION add_point()")
	}
	return s
}

func eventOfANewOrder() *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), nil)
	msg.Metadata = message.Metadata{"order_id": msg.UUID, "ordering_partition_key": msg.UUID}
	return msg
}

func (s *loyaltyService) sendVisit(broker *aheadtest.Broker) {
	if !s.hasVisitsEnded.Load() {
		s.visitsSent.Add(1)
		broker.Send(eventOfANewOrder())
	}
}

func (s *loyaltyService) startInstance(driver, dsn string) {
	s.Helper()
	store, closePool, err := stores.Open(s.Context(), driver, dsn, loyaltyPoolSize)
	require.NoError(s, err)
	s.Cleanup(closePool)
	db := middleware.JoinDB(store.DB())
	s.Cleanup(func() { _ = db.Close() })
	in := loyaltyInstance{sales: aheadtest.NewSingleShard(), visits: aheadtest.NewSingleShard(), log: logs.NewRecorder()}
	s.instances = append(s.instances, in)

	router, logger := message.NewDefaultRouter(watermill.NopLogger{}), middleware.Logger(in.log)
	concurrency, timeout := middleware.Concurrency(loyaltyConcurrency), watermillmw.Timeout(30*time.Second)
	poison := routers.OwnPublisher(func(string, ...*message.Message) error { s.poisoned.Add(1); return nil })
	add := func(name string, broker *aheadtest.Broker, handle func(context.Context) error) {
		handler := router.AddConsumerHandler(name, name, broker, func(msg *message.Message) error { return handle(msg.Context()) })
		if s.hasPlugin {
			handler.AddMiddleware(timeout)
			return
		}
		handler.AddMiddleware(
			testdb.Must(middleware.NewFailureHandling(store, poison, broker, "poison", maxAttempts(1), logger))(s), timeout,
			testdb.Must(middleware.NewPartitioning(orderOfEvent, concurrency, logger))(s),
			testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), logger))(s))
	}
	add("sales", in.sales, func(ctx context.Context) error {
		_, err := db.ExecContext(ctx, "INSERT INTO sales VALUES (1)")
		if s.dialect == sqldb.MySQL {
			_, _ = db.ExecContext(ctx, addPoint)
		}
		return err
	})
	add("visits", in.visits, func(ctx context.Context) error {
		time.Sleep(500 * time.Millisecond)
		s.sendVisit(in.visits)
		_, err := db.ExecContext(ctx, "INSERT INTO visits VALUES (1)")
		return err
	})
	if s.hasPlugin {
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(),
			middleware.KeepOrder(orderOfEvent), concurrency, maxAttempts(1), logger))
	}
	routers.Run(s, router)
	for range 2 * loyaltyConcurrency {
		s.sendVisit(in.visits)
	}
}

func (s *loyaltyService) lockPoints() (unlock func()) {
	s.Helper()
	lock, end := "BEGIN; LOCK TABLE points", "COMMIT"
	if s.dialect == sqldb.MySQL {
		lock, end = "LOCK TABLES points WRITE", "UNLOCK TABLES"
	}
	conn := testdb.Must(s.admin.Conn(s.Context()))(s)
	testdb.Must(conn.ExecContext(s.Context(), lock))(s)
	return sync.OnceFunc(func() {
		testdb.Must(conn.ExecContext(s.Context(), end))(s)
		require.NoError(s, conn.Close())
	})
}

// countVisits calls during, and logs how many visits were booked meanwhile.
func (s *loyaltyService) countVisits(phase string, during func()) int {
	s.Helper()
	const query = "SELECT COUNT(*) FROM visits"
	began, before := time.Now(), testdb.Count(s, s.admin, query)
	during()
	booked, took := testdb.Count(s, s.admin, query)-before, time.Since(began)
	s.Logf("%s: %d visits in %v, or %.1f a second", phase, booked, took.Round(time.Second), float64(booked)/took.Seconds())
	return booked
}

// awaitWaitOnEachInstance also checks that the log names the lock's holder, where the database tells.
func (s *loyaltyService) awaitWaitOnEachInstance() {
	s.Helper()
	for _, in := range s.instances {
		var line int
		wait.Until(s, "a message that waits for the lock", func() bool {
			line = slices.IndexFunc(in.log.Errors(), func(entry logs.Entry) bool { return entry.Fields["source"] == "locks" })
			return line >= 0 || testdb.Count(s, s.admin, "SELECT COUNT(*) FROM sales") > 0
		})
		require.GreaterOrEqual(s, line, 0, "a sale has committed without its point")
		if s.dialect == sqldb.PostgreSQL {
			require.ErrorContains(s, in.log.Errors()[line].Err, "session with pid")
		}
	}
}

// The long form keeps the lock for four minutes, which is eight of the attempts' timeouts.
func TestLongLockLosesNoWriteAndStopsNoOtherHandler(t *testing.T) {
	t.Parallel()
	usualFor, lockedFor := time.Second, time.Second
	if need.Long() {
		usualFor, lockedFor = 20*time.Second, 4*time.Minute
	}
	var setUps sync.WaitGroup // Unlike t.Parallel, it lets all set-ups wait at once.
	defer setUps.Wait()
	for name, setUp := range map[string]struct {
		server               testdb.Driver
		driver               string
		hasPooler, hasPlugin bool
	}{
		"pgxstore":  {server: testdb.PGX, driver: stores.OpenDB},
		"plugin":    {server: testdb.PGX, driver: stores.Pool, hasPlugin: true},
		"pq":        {server: testdb.PQ, driver: "postgres"},
		"PgBouncer": {server: testdb.PGX, driver: stores.OpenDB, hasPooler: true},
		"MySQL":     {server: testdb.MySQL, driver: "mysql"},
	} {
		setUps.Go(func() {
			t.Run(name, func(t *testing.T) {
				database := testdb.Create(t, setUp.server)
				s, dsn := newLoyaltyService(t, database), database.DSN
				s.hasPlugin = setUp.hasPlugin
				if setUp.hasPooler {
					pooler := database.ThroughPgBouncer(t, fmt.Sprint("default_pool_size = ", loyaltyInstances*loyaltyPoolSize))
					dsn = stores.ForPooler(setUp.driver, pooler.DSN)
				}
				for range loyaltyInstances {
					s.startInstance(setUp.driver, dsn)
				}
				s.countVisits("without the lock", func() { time.Sleep(usualFor) })

				unlock := s.lockPoints()
				defer unlock()
				for _, in := range s.instances {
					for range loyaltyConcurrency {
						in.sales.Send(eventOfANewOrder())
					}
				}
				require.Positive(t, s.countVisits("with the lock", func() {
					s.awaitWaitOnEachInstance()
					time.Sleep(lockedFor)
				}))
				s.hasVisitsEnded.Store(true)
				unlock()

				for _, in := range s.instances {
					in.sales.AwaitAcks(t)
					in.visits.AwaitAcks(t)
				}
				require.Zero(t, s.poisoned.Load())
				testdb.Want(t, s.admin, 0, "SELECT COUNT(*) FROM held_messages")
				testdb.Want(t, s.admin, loyaltyInstances*loyaltyConcurrency, "SELECT COUNT(*) FROM sales")
				testdb.Want(t, s.admin, loyaltyInstances*loyaltyConcurrency, "SELECT n FROM points")
				testdb.Want(t, s.admin, int(s.visitsSent.Load()), "SELECT COUNT(*) FROM visits")
			})
		})
	}
}
