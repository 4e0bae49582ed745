package drivers_test

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const (
	saysTablesWereCreated = "Open has created the store's tables"
	saysEmpty             = "has been created empty"
	saysChanged           = "lacks its primary key"
)

// clerk is a service that counts its committed effects, and keeps its log from the info level on.
type clerk struct {
	*testing.T
	watermill.NopLogger
	store   *deduplicator.Store
	broker  *aheadtest.Broker
	stop    func()
	effects atomic.Int64
	poison  atomic.Int64

	mu    sync.Mutex
	lines []string
}

// clerkMode installs the protection of a clerk's handlers.
type clerkMode func(c *clerk, router *message.Router)

var orderOfEvent = ordering.FromMetadata("order_id")

func underMiddlewares(opts ...middleware.DeduplicationOption) clerkMode {
	return func(c *clerk, router *message.Router) {
		logger := middleware.Logger(c)
		router.AddMiddleware(
			testdb.Must(middleware.NewFailureHandling(c.store, c, nil, "poison", logger))(c.T),
			testdb.Must(middleware.NewDeduplication(c.store, deduplicator.FromUUID(), append(opts, logger)...))(c.T))
	}
}

func underPlugin(opts ...middleware.PluginOption) clerkMode {
	return func(c *clerk, router *message.Router) {
		router.AddPlugin(middleware.Deduplicate(c.store, deduplicator.FromUUID(), append(opts, middleware.AnyOrder())...))
	}
}

func startClerk(t *testing.T, db *sql.DB, mode clerkMode, opts ...deduplicator.Option) *clerk {
	t.Helper()
	c := &clerk{T: t, store: teststore.Open(t, db, opts...), broker: aheadtest.NewSingleShard()}
	router := message.NewDefaultRouter(c)
	mode(c, router)
	router.AddConsumerHandler("stock", "orders", c.broker, func(msg *message.Message) error {
		middleware.Tx(msg.Context())
		middleware.AfterCommit(msg.Context(), func() { c.effects.Add(1) })
		return nil
	})
	router.AddConsumerHandler("idle", "returns", aheadtest.NewSingleShard(), func(*message.Message) error { return nil })
	c.stop = routers.Run(t, router)
	return c
}

// fiveOrdersAt returns an event of each of five orders, whose long ids differ only at their end.
func fiveOrdersAt(version int) (events []*message.Message) {
	for order := range 5 {
		event := message.NewMessage(fmt.Sprintf(`é\%d-%d`, order, version), nil)
		event.Metadata.Set("order_id", strings.Repeat("tenant/", 8)+strconv.Itoa(order))
		event.Metadata.Set("version", strconv.Itoa(version))
		events = append(events, event)
	}
	return events
}

// sendAndCountEffects returns how many of the events take effect.
func (c *clerk) sendAndCountEffects(events []*message.Message) int {
	before := c.effects.Load()
	c.broker.Send(events...)
	c.broker.AwaitAcks(c.T)
	return int(c.effects.Load() - before)
}

// logLinesWith returns the lines that contain all texts.
func (c *clerk) logLinesWith(texts ...string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.lines), func(line string) bool {
		return slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(line, text) })
	})
}

func (c *clerk) logLinesAboutTables() []string {
	return slices.Concat(c.logLinesWith(saysTablesWereCreated), c.logLinesWith(saysEmpty), c.logLinesWith(saysChanged))
}

func (c *clerk) With(watermill.LogFields) watermill.LoggerAdapter { return c }
func (c *clerk) Info(msg string, fields watermill.LogFields)      { c.Error(msg, nil, fields) }

func (c *clerk) Error(msg string, err error, fields watermill.LogFields) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lines = append(c.lines, fmt.Sprint(msg, ": ", err, " ", fields))
}

func (c *clerk) Publish(string, ...*message.Message) error { c.poison.Add(1); return nil }
func (c *clerk) Close() error                              { return nil }

func dropTables(t *testing.T, db *sql.DB, tables ...string) {
	t.Helper()
	for _, table := range tables {
		testdb.Exec(t, db, "DROP TABLE "+table)
	}
}

// allTables begins with processed_messages.
func allTables() []string {
	return append(schema.Tables(sqldb.PostgreSQL, schema.Latest()), "schema_steps")
}

func TestNewTablesAreLoggedOnceAtTheStart(t *testing.T) {
	t.Parallel()
	for name, mode := range map[string]clerkMode{"middlewares": underMiddlewares(), "plugin": underPlugin()} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			teststore.OnEach(t, func(t *testing.T, db *sql.DB) {
				first := startClerk(t, db, mode)
				require.Equal(t, 5, first.sendAndCountEffects(fiveOrdersAt(1)))
				first.stop()
				require.Len(t, first.logLinesWith(saysTablesWereCreated), 1)

				restarted := startClerk(t, db, mode)
				require.Zero(t, restarted.sendAndCountEffects(fiveOrdersAt(1)))
				restarted.stop()
				require.Empty(t, restarted.logLinesAboutTables())

				dropTables(t, db, allTables()...)
				afterLoss := startClerk(t, db, mode)
				afterLoss.stop()
				require.Len(t, afterLoss.logLinesWith(saysTablesWereCreated, "processed_messages", "databases.md#lost-tables"), 1)
			})
		})
	}
}

// Open has no logger, so in a service without handlers the outbox must log that Open has created the tables. The clerk
// is both its publisher and its logger.
func TestServiceWithOnlyAnOutboxLogsNewTables(t *testing.T) {
	t.Parallel()
	c := &clerk{T: t, store: teststore.Open(t, testdb.Open(t, testdb.SQLite))}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- deduplicator.NewOutbox(c.store, c, deduplicator.OutboxLogger(c)).Run(ctx) }()
	defer func() {
		stop()
		assert.NoError(t, wait.Receive(t, "the outbox to stop", ended))
	}()
	c.awaitLogLine(saysTablesWereCreated)
}

func (c *clerk) awaitLogLine(texts ...string) {
	c.Helper()
	if !assert.Eventually(c.T, func() bool { return len(c.logLinesWith(texts...)) > 0 }, 5*time.Minute, 10*time.Millisecond) {
		c.Fatalf("no line has %q:\n%s", texts, strings.Join(c.logLinesWith(), "\n"))
	}
}

func TestTablesThatTheSearchPathHasLeftBehindAreLoggedAsNew(t *testing.T) {
	t.Parallel()
	home, other := testdb.Create(t, testdb.PGX), testdb.Create(t, testdb.PGX)
	teststore.Open(t, home.Open(t))
	stillInPath := startClerk(t, home.With(t, "search_path", other.Name+","+home.Name).Open(t), underMiddlewares())
	require.Empty(t, stillInPath.logLinesAboutTables())
	require.Len(t, startClerk(t, other.Open(t), underMiddlewares()).logLinesWith(saysTablesWereCreated, other.Name), 1)
}

func TestLossOfSomeTablesGetsAWarning(t *testing.T) {
	t.Parallel()
	teststore.OnEach(t, func(t *testing.T, db *sql.DB) {
		teststore.Works(t, teststore.Open(t, db))
		dropTables(t, db, "scheduled_messages")
		teststore.Warned(t, core.StoreOf(teststore.Open(t, db)), "table scheduled_messages was missing and "+saysEmpty)
		require.NotContains(t, fmt.Sprint(teststore.Open(t, db).Warnings()), saysEmpty)

		dropTables(t, db, allTables()[1:]...)
		teststore.Warned(t, core.StoreOf(teststore.Open(t, db)), "entity_versions")
	})
}

func TestFirstStartsAndUpgradesGetNoWarning(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		pools := []*sql.DB{database.Open(t), database.Open(t), database.Open(t)}
		openThree := func(opts ...deduplicator.Option) {
			var instances sync.WaitGroup
			for _, db := range pools {
				instances.Go(func() {
					if store, err := deduplicator.Open(t.Context(), db, opts...); assert.NoError(t, err) {
						assert.NotRegexp(t, saysEmpty+"|"+saysChanged, store.Warnings())
					}
				})
			}
			instances.Wait()
		}
		upgradeQuietly := func() {
			c := startClerk(t, pools[0], underMiddlewares())
			require.Zero(t, c.sendAndCountEffects(fiveOrdersAt(1)))
			c.stop()
			require.Empty(t, c.logLinesAboutTables())
		}
		openThree()
		dropTables(t, pools[0], allTables()...)
		openThree(deduplicator.MinimalTables())
		require.Equal(t, 5, startClerk(t, pools[0], underMiddlewares(), deduplicator.MinimalTables()).sendAndCountEffects(fiveOrdersAt(1)))
		upgradeQuietly()

		dialect := database.Driver.Dialect
		dropTables(t, pools[0], schema.Tables(dialect, schema.Latest())[len(schema.Tables(dialect, 1)):]...)
		testdb.Exec(t, pools[0], "DELETE FROM schema_steps WHERE step > 1")
		upgradeQuietly()
	})
}

// lockTables locks the store's tables against writes, as mysqldump does by default, and as CREATE INDEX does on PostgreSQL.
func lockTables(t *testing.T, database *testdb.Database) (release func()) {
	t.Helper()
	lock, unlock := "LOCK TABLES "+strings.Join(allTables(), " READ LOCAL, ")+" READ LOCAL", "UNLOCK TABLES"
	if database.Driver.Dialect == sqldb.PostgreSQL {
		lock, unlock = "BEGIN; LOCK TABLE processed_messages IN SHARE MODE", "COMMIT"
	}
	conn := testdb.Must(database.Open(t).Conn(t.Context()))(t)
	testdb.Must(conn.ExecContext(t.Context(), lock))(t)
	release = sync.OnceFunc(func() {
		_, err := conn.ExecContext(context.WithoutCancel(t.Context()), unlock)
		assert.NoError(t, err)
		assert.NoError(t, conn.Close())
	})
	t.Cleanup(release)
	return release
}

// The DSN has no lock timeout.
func TestLockedTablesAreLoggedAndCostNoMessage(t *testing.T) {
	t.Parallel()
	modes := map[string]clerkMode{"middlewares": underMiddlewares(), "Groups": underPlugin(middleware.Groups(10))}
	for name, mode := range modes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				db := database.Open(t)
				c := startClerk(t, db, mode)
				for version := range 5 { // Groups grow with each success.
					require.Equal(t, 5, c.sendAndCountEffects(fiveOrdersAt(version)))
				}
				release := lockTables(t, database)
				c.broker.Send(fiveOrdersAt(5)...)
				c.awaitLogLine("Message waits", "source:locks", "processed_messages is locked", "--single-transaction")
				if database.Driver.Dialect == sqldb.MySQL { // Only then does the server keep no session of the attempt.
					assert.NotEmpty(t, c.logLinesWith("Error 1205"), "the server has not ended the wait")
				}
				release()
				c.broker.AwaitAcks(t)
				assert.EqualValues(t, 30, c.effects.Load())
				assert.Zero(t, c.poison.Load())
				testdb.Want(t, db, 0, "SELECT COUNT(*) FROM held_messages")
			})
		})
	}
}
