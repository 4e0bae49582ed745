package drivers_test

import (
	"context"
	"database/sql"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	routermiddleware "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

func chainStore(t *testing.T, driver, dsn string) *deduplicator.Store {
	t.Helper()
	store, closePool, err := stores.Open(t.Context(), driver, dsn, 4)
	require.NoError(t, err)
	t.Cleanup(closePool)
	return store
}

// wave is how many events are sent at once.
const wave = 20

// events returns numbered events of one entity.
func events(first, last int) (messages []*message.Message) {
	for i := first; i <= last; i++ {
		msg := message.NewMessage(strconv.Itoa(i), nil)
		msg.Metadata = message.Metadata{"entity": "a", "version": msg.UUID}
		messages = append(messages, msg)
	}
	return messages
}

func backlog(n int) *aheadtest.Broker {
	broker := aheadtest.NewSingleShard()
	broker.Send(events(1, n)...)
	return broker
}

func chainedRouter(store *deduplicator.Store, logger watermill.LoggerAdapter, options ...middleware.PluginOption) *message.Router {
	router := message.NewDefaultRouter(logger)
	options = append(options, middleware.AnyOrder(), middleware.ChainTransactions())
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), options...))
	return router
}

func TestChainedMessageTakesTwoRoundTrips(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		driver, settings string
		pooled           bool
	}{
		"pool":            {driver: stores.Pool},
		"OpenDB":          {driver: stores.OpenDB},
		"simple protocol": {driver: stores.OpenDB, settings: "&default_query_exec_mode=simple_protocol"},
		"PgBouncer":       {driver: stores.OpenDB, settings: "&default_query_exec_mode=exec", pooled: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var w wire
			// Handlers must get the store's level and the connection's lock timeout, whatever opens their transactions.
			database, settings := testdb.Create(t, testdb.PGX), "7s, read committed"
			if c.pooled {
				database, settings = database.ThroughPgBouncer(t), "10s, read committed" // the store's own limit
			} else {
				database = database.With(t, "lock_timeout", "7s").With(t, "default_transaction_isolation", "serializable")
			}
			database = database.Through(t, func(upstream string) string { return w.listen(t, upstream) })
			pool := chainStore(t, c.driver, database.DSN+c.settings).DB()
			store := openStore(t, pool, deduplicator.Isolation(sql.LevelReadCommitted))
			for _, m := range modes() {
				if m.pipelined != 3 || m.plain || m.mixed {
					continue
				}
				got := m.perChainedMessage(t, store, &w.roundTrips, settings)
				for try := 0; got > 2 && try < 5; try++ { // On a busy machine a wave may not form a chain.
					m.name += ", again"
					got = m.perChainedMessage(t, store, &w.roundTrips, settings)
				}
				require.EqualValues(t, 2, got, m.name)
			}
		})
	}
}

// perChainedMessage returns the least by which a counter grows from one call of the handler to the next.
func (m mode) perChainedMessage(t *testing.T, store *deduplicator.Store, counter *atomic.Int64, wantSettings string) int64 {
	t.Helper()
	broker, router := backlog(wave), chainedRouter(store, nil, m.options...)
	least, last, transactions := int64(math.MaxInt64), int64(0), map[int64]bool{}
	sink := gochannel.NewGoChannel(gochannel.Config{}, nil)
	router.AddHandler(m.name, "in", broker, "out", sink, func(msg *message.Message) (outputs []*message.Message, err error) {
		now := counter.Load()
		least, last = min(least, now-last), now
		var id int64
		var settings string
		const query = "SELECT txid_current(), current_setting('lock_timeout') || ', ' || current_setting('transaction_isolation')"
		err = middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), query).Scan(&id, &settings)
		if settings != wantSettings {
			t.Errorf("%s: the handler runs with %q, error %v", m.name, settings, err)
		}
		transactions[id] = true
		for range m.outputs {
			outputs = append(outputs, message.NewMessage(watermill.NewUUID(), nil))
		}
		return outputs, err
	})
	stop := routers.Run(t, router)
	broker.AwaitAcks(t)
	stop()
	require.Len(t, transactions, wave, m.name)
	return least
}

// isInChain reports whether the transaction of a handler's message was opened with the commit of another.
func isInChain(t *testing.T, msg *message.Message) (inChain bool) {
	t.Helper()
	if err := middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), testdb.InChain).Scan(&inChain); err != nil {
		t.Error(err)
	}
	return inChain
}

func TestReplayInAChainAppliesEachNewMessageOnceAndInOrder(t *testing.T) {
	t.Parallel()
	db := testdb.Create(t, testdb.PGX)
	broker, router := aheadtest.NewSingleShard(), chainedRouter(chainStore(t, stores.OpenDB, db.DSN), nil)
	var want, committed []string
	var chained atomic.Int32
	router.AddConsumerHandler("stock", "in", broker, func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { committed = append(committed, msg.UUID) })
		if isInChain(t, msg) {
			chained.Add(1)
		}
		return nil
	})
	stop := routers.Run(t, router)
	// Each wave repeats all earlier events. On a busy machine, three waves may not be enough for a chain.
	last := 0
	for chained.Load() == 0 {
		require.Less(t, last, 9*wave, "no transactions are chained")
		for range 3 {
			last += wave
			broker.Send(events(1, last)...)
		}
		broker.AwaitAcks(t)
	}
	stop()
	for _, msg := range events(1, last) {
		want = append(want, msg.UUID)
	}
	require.Equal(t, want, committed)
}

// A call that would meet its deadline alone must not fail because it has waited in a chain.
func TestWaitingInAChainCostsNoAttempt(t *testing.T) {
	t.Parallel()
	const timeout = 2 * time.Second
	for name, c := range map[string]struct {
		wait  time.Duration // for the call before it
		calls int32
	}{
		"the message passes the middlewares again": {wait: timeout / 3, calls: 1},
		"a call that was cut short is repeated":    {wait: timeout / 20, calls: 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			synctest.Test(t, func(t *testing.T) {
				store := chainStore(t, stores.OpenDB, database.DSN)
				broker, router := backlog(1), chainedRouter(store, nil)
				router.AddMiddleware(routermiddleware.Timeout(timeout))
				var calls atomic.Int32
				var turn time.Time
				router.AddConsumerHandler("stock", "in", broker, func(msg *message.Message) error {
					ctx := msg.Context()
					if attempt := middleware.Attempt(ctx); attempt > 1 {
						t.Errorf("message %s has attempt %d", msg.UUID, attempt)
					}
					deadline, _ := ctx.Deadline()
					switch msg.UUID {
					case "1": // The next ones arrive meanwhile, and form a chain.
						broker.Send(events(2, 5)...)
						time.Sleep(20 * time.Millisecond)
					case "3":
						if !isInChain(t, msg) {
							t.Error("message 3 is in no chain")
						}
						time.Sleep(c.wait)
						turn = time.Now()
					case "4": // It needs all of its timeout.
						calls.Add(1)
						if deadline.Before(turn.Add(timeout)) {
							<-ctx.Done()
						}
					}
					return ctx.Err()
				})
				routers.Run(t, router)
				broker.AwaitAcks(t)
				require.Equal(t, c.calls, calls.Load())
			})
		})
	}
}

// chainedService handles the numbered events of one entity, and strikes once, when a commit has opened the next one.
type chainedService struct {
	*testing.T
	admin  *sql.DB
	store  *deduplicator.Store
	broker *aheadtest.Broker
	router *message.Router
	sent   int
	struck atomic.Bool
}

func newChainedService(t *testing.T, logger watermill.LoggerAdapter, options ...middleware.PluginOption) *chainedService {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	s := &chainedService{T: t, admin: database.Open(t), store: chainStore(t, stores.OpenDB, database.DSN), broker: aheadtest.New(2)}
	s.router = chainedRouter(s.store, logger, options...)
	testdb.Exec(t, s.admin, "CREATE TABLE effects (position serial, version int)")
	return s
}

// runAndStrikeInAChain sends waves of events until strike has been called, after the commit of the given event.
func (s *chainedService) runAndStrikeInAChain(strike func(event int)) (stop func()) {
	s.Helper()
	s.router.AddConsumerHandler("stock", "in", s.broker, func(msg *message.Message) error {
		ctx := msg.Context()
		event, err := strconv.Atoi(msg.UUID)
		if err != nil {
			return middleware.RetryAfter(err, time.Hour)
		}
		var inChain bool
		const insert = "INSERT INTO effects (version) VALUES ($1) RETURNING (" + testdb.InChain + ")"
		err = middleware.Tx(ctx).QueryRowContext(ctx, insert, event).Scan(&inChain)
		if inChain && event%wave != 0 && !s.struck.Swap(true) {
			middleware.AfterCommit(ctx, func() { strike(event) })
		}
		return err
	})
	stop = routers.Run(s, s.router)
	for !s.struck.Load() {
		require.Less(s, s.sent, 100*wave, "no transactions are chained")
		s.broker.Send(events(s.sent+1, s.sent+wave)...)
		s.sent += wave
		wait.Until(s, "a chain, or the effect of event "+strconv.Itoa(s.sent), func() bool {
			return s.struck.Load() || testdb.Count(s, s.admin, "SELECT COUNT(*) FROM effects") >= s.sent
		})
	}
	return stop
}

func (s *chainedService) wantEffectsInOrder() {
	s.Helper()
	testdb.Want(s, s.admin, 0, "SELECT COUNT(*) FROM (SELECT version, rank() OVER (ORDER BY position) FROM effects) e WHERE version <> rank")
}

func (s *chainedService) wantNoOpenClaim() {
	s.Helper()
	testdb.Want(s, s.admin, 0, "SELECT COUNT(*) FROM pg_locks l JOIN pg_database d ON d.oid = l.database"+
		" WHERE datname = current_database() AND relation = 'processed_messages'::regclass AND mode = 'RowExclusiveLock'")
}

func TestInterruptedChainLeavesNoTransactionOpen(t *testing.T) {
	t.Parallel()
	for _, interruption := range []string{"release", "loss", "shutdown"} {
		t.Run(interruption, func(t *testing.T) {
			t.Parallel()
			s := newChainedService(t, nil, middleware.KeepOrder(byEntity))
			closed := make(chan error, 1)
			stop := s.runAndStrikeInAChain(func(int) {
				switch interruption {
				case "release":
					s.broker.Release(0)
				case "loss":
					s.broker.Lose(0)
				default:
					go func() { closed <- s.router.Close() }()
				}
			})
			if interruption == "shutdown" {
				require.NoError(t, wait.Receive(t, "the router to close", closed))
			} else {
				s.broker.AwaitAcks(t)
				testdb.Want(t, s.admin, s.sent, "SELECT COUNT(*) FROM effects")
			}
			stop()
			s.wantNoOpenClaim()
			// database/sql returns the connection of a cancelled background transaction asynchronously.
			require.Eventually(t, func() bool { return core.StoreOf(s.store).Database().Stats().InUse == 0 }, 30*time.Second, 10*time.Millisecond)
			testdb.Want(t, s.admin, 0, "SELECT (SELECT COUNT(*) FROM processed_messages) - COUNT(*) FROM effects")
			s.wantEffectsInOrder()
		})
	}
}

// pauseLog closes noticed when a handler has learnt of its pause.
type pauseLog struct {
	watermill.NopLogger
	noticed chan struct{}
}

func (l pauseLog) With(watermill.LogFields) watermill.LoggerAdapter { return l }

func (l pauseLog) Info(_ string, fields watermill.LogFields) {
	if paused, _ := fields["paused"].(bool); paused {
		close(l.noticed)
	}
}

func TestPauseStopsAChainBetweenTwoMessages(t *testing.T) {
	t.Parallel()
	const settle = 300 * time.Millisecond
	log := pauseLog{noticed: make(chan struct{})}
	s := newChainedService(t, log, middleware.Sequence(byEntity, byVersion))
	struckAt, proceed := make(chan int, 1), make(chan struct{})
	s.runAndStrikeInAChain(func(event int) {
		struckAt <- event
		select {
		case <-proceed:
		case <-t.Context().Done():
		}
	})
	last := wait.Receive(t, "the commit of a chained event", struckAt)
	testdb.Exec(t, s.admin, "INSERT INTO handler_controls (consumer_name, paused, paused_by, breaker_resets) VALUES ('stock', true, '', 0)")
	select {
	case <-log.noticed:
	case <-time.After(30 * time.Second):
		t.Fatal("the handler has not noticed its pause")
	}
	time.Sleep(settle) // The pause is logged just before it takes effect.
	close(proceed)

	time.Sleep(settle) // No event shows that nothing runs.
	testdb.Want(t, s.admin, last, "SELECT COUNT(*) FROM effects")
	testdb.Want(t, s.admin, last, "SELECT last_number FROM entity_sequences")

	testdb.Exec(t, s.admin, "UPDATE handler_controls SET paused = false")
	s.broker.AwaitAcks(t)
	testdb.Want(t, s.admin, s.sent, "SELECT COUNT(*) FROM effects")
	s.wantEffectsInOrder()
}

// The opening has advanced the sequence. If that were committed with the held message, its retry would be dropped.
func TestChainedMessageWhoseBreakerOpensMeanwhileIsNotLost(t *testing.T) {
	t.Parallel()
	log := logs.NewRecorder()
	s := newChainedService(t, log, middleware.Sequence(byEntity, byVersion),
		middleware.BreakerKey(func(msg *message.Message) string { return strings.TrimPrefix(msg.UUID, "fails for ") }),
		middleware.CircuitBreaker(middleware.BreakerPolicy{Threshold: 1}))
	isOpen := func(entry logs.Entry) bool { return strings.HasPrefix(entry.Msg, "Circuit breaker of a key is open") }
	s.runAndStrikeInAChain(func(event int) {
		failing := message.NewMessage("fails for "+strconv.Itoa(event+1), nil)
		failing.Metadata = message.Metadata{"entity": "b", "version": "1"}
		s.broker.Add(1, failing)
		for !slices.ContainsFunc(log.Errors(), isOpen) && t.Context().Err() == nil {
			time.Sleep(time.Millisecond)
		}
	})
	s.broker.AwaitAcks(t)
	const isAhead = "SELECT last_number - (SELECT COUNT(*) FROM effects) FROM entity_sequences WHERE entity = 'a'"
	require.Zero(t, testdb.Count(t, s.admin, isAhead), "the sequence has passed an event without its effect")
	s.wantEffectsInOrder()
}

func TestHandlerThatCannotChainRunsWithAWarning(t *testing.T) {
	t.Parallel()
	onPool := func(change func(*pgxpool.Config)) func(*testing.T, *testdb.Database) *deduplicator.Store {
		return func(t *testing.T, database *testdb.Database) *deduplicator.Store {
			t.Helper()
			config := testdb.Must(pgxpool.ParseConfig(database.DSN))(t)
			change(config)
			pool := testdb.Must(pgxpool.NewWithConfig(t.Context(), config))(t)
			t.Cleanup(pool.Close)
			return testdb.Must(pgxstore.Open(t.Context(), pool))(t)
		}
	}
	for cause, open := range map[string]func(*testing.T, *testdb.Database) *deduplicator.Store{
		"pgxstore.OpenDB": func(t *testing.T, database *testdb.Database) *deduplicator.Store {
			t.Helper()
			return openStore(t, database.Open(t))
		},
		"one message at a time": onPool(func(*pgxpool.Config) {}),
		"AfterRelease":          onPool(func(c *pgxpool.Config) { c.AfterRelease = func(*pgx.Conn) bool { return true } }),
		"describe_exec": onPool(func(c *pgxpool.Config) {
			c.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeDescribeExec
		}),
		"OptionResetSession": func(t *testing.T, database *testdb.Database) *deduplicator.Store {
			t.Helper()
			reset := stdlib.OptionResetSession(func(context.Context, *pgx.Conn) error { return nil })
			db := pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(database.DSN))(t), reset)
			t.Cleanup(func() { _ = db.Close() })
			return openStore(t, db)
		},
	} {
		t.Run(cause, func(t *testing.T) {
			t.Parallel()
			database, log := testdb.Create(t, testdb.PGX), logs.NewRecorder()
			router := chainedRouter(open(t, database), log)
			var subscriber message.Subscriber = backlog(1)
			if cause == "one message at a time" {
				channel := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
				require.NoError(t, channel.Publish("in", message.NewMessage("1", nil)))
				subscriber = channel
			}
			router.AddConsumerHandler("stock", "in", subscriber, func(*message.Message) error { return nil })
			routers.Run(t, router)
			testdb.Await(t, database.Open(t), 1, "SELECT COUNT(*) FROM processed_messages")
			require.True(t, slices.ContainsFunc(log.Errors(), func(entry logs.Entry) bool {
				return strings.HasPrefix(entry.Err.Error(), "ChainTransactions has no effect") && strings.Contains(entry.Err.Error(), cause)
			}), "%v", log.Errors())
		})
	}
}

func TestChainingIsRefusedWithGroups(t *testing.T) {
	t.Parallel()
	plugin := middleware.Deduplicate(openStore(t, testdb.Open(t, testdb.SQLite)), deduplicator.FromUUID(),
		middleware.AnyOrder(), middleware.Groups(10), middleware.ChainTransactions())
	err := plugin(message.NewDefaultRouter(nil))
	require.ErrorContains(t, err, "ChainTransactions")
	require.ErrorContains(t, err, "Groups")
}
