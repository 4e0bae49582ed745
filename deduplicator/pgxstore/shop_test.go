package pgxstore_test

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// handlers is how many handlers a shop runs at once.
const handlers = 16

const (
	joinDB   = "middleware.JoinDB"
	joinPool = "pgxstore.JoinPool"
)

// setup is how a shop reaches its database.
type setup struct {
	entry     string // joinDB or joinPool
	size      int    // of the pool
	pgBouncer bool
	mode      pgx.QueryExecMode // 0 for pgx's default
	tracer    pgx.QueryTracer
}

func (s setup) String() string {
	name := fmt.Sprint(s.entry, " of ", s.size)
	if s.pgBouncer {
		name += " behind PgBouncer"
	}
	if s.mode != 0 {
		name += " with " + s.mode.String()
	}
	return name
}

var (
	bothPools = []setup{{entry: joinPool, size: 4}, {entry: joinPool, size: 20}}
	bothDBs   = []setup{{entry: joinDB, size: 4}, {entry: joinDB, size: 20}}
)

// bothHandles has only one size of JoinDB in the short form, because package middleware tests that handle too.
func bothHandles() []setup {
	if need.Long() {
		return slices.Concat(bothPools, bothDBs)
	}
	return slices.Concat(bothPools, bothDBs[1:])
}

// backend is a service's database: three products, which its handlers share, and a table of what they have noted.
type backend struct {
	setup
	database *testdb.Database
	other    *sql.DB // the test's own pool
	network  network

	pool   *pgxpool.Pool // nil with joinDB
	joined *pgxstore.Pool
	db     handle

	readCommitted, repeatableRead *deduplicator.Store // Both are on the same pool.
	runs                          atomic.Int64
}

func newBackend(t *testing.T, how setup) *backend {
	t.Helper()
	b := &backend{setup: how, database: testdb.Create(t, testdb.PGX)}
	b.other = b.database.Open(t)
	testdb.Exec(t, b.other, `CREATE TABLE stock (id int PRIMARY KEY, taken int); CREATE TABLE notes (id int, what text);
		CREATE TABLE moves (product int)`)
	if !testdb.OnCitus() {
		testdb.Exec(t, b.other, `CREATE FUNCTION move() RETURNS trigger LANGUAGE plpgsql AS
				'BEGIN UPDATE stock SET taken = taken + 1 WHERE id = NEW.product; RETURN NEW; END';
			CREATE TRIGGER move AFTER INSERT ON moves FOR EACH ROW EXECUTE FUNCTION move()`)
	}

	dsn := b.database.With(t, "synchronous_commit", "off").DSN
	if how.pgBouncer {
		dsn = b.database.ThroughPgBouncer(t).DSN
	}
	config := must(pgxpool.ParseConfig(dsn))(t)
	config.MaxConns = int32(how.size)
	config.ConnConfig.DefaultQueryExecMode = cmp.Or(how.mode, pgx.QueryExecModeCacheStatement)
	config.ConnConfig.DialFunc, config.ConnConfig.Tracer = b.network.dial, how.tracer
	config.ConnConfig.TLSConfig, config.ConnConfig.Fallbacks = nil, nil // The network reads the requests.

	repeatable := deduplicator.Isolation(sql.LevelRepeatableRead)
	if how.entry == joinDB {
		pool := pgxstore.OpenDB(*config.ConnConfig)
		pool.SetMaxOpenConns(how.size)
		pool.SetMaxIdleConns(how.size)
		joined := middleware.JoinDB(pool)
		t.Cleanup(func() { _ = joined.Close() })
		b.db = sqlHandle{sqlSession{joined}, joined}
		b.readCommitted = must(deduplicator.Open(t.Context(), pool))(t)
		b.repeatableRead = must(deduplicator.Open(t.Context(), pool, repeatable))(t)
		return b
	}
	b.pool = must(pgxpool.NewWithConfig(t.Context(), config))(t)
	b.joined = pgxstore.JoinPool(b.pool)
	t.Cleanup(b.joined.Close) // It waits for a connection that has not returned.
	b.db = pgxHandle{pgxSession{b.joined}, b.joined}
	b.readCommitted = must(pgxstore.Open(t.Context(), b.pool))(t)
	b.repeatableRead = must(pgxstore.Open(t.Context(), b.pool, repeatable))(t)
	t.Cleanup(func() {
		_ = middleware.JoinDB(b.readCommitted.DB()).Close()
		_ = middleware.JoinDB(b.repeatableRead.DB()).Close()
	})
	return b
}

// network can cut a service off from its database.
type network struct {
	mu       sync.Mutex
	conns    []net.Conn
	refusals int // that are still to come

	roundTrips       atomic.Int64
	garblesSavepoint atomic.Bool // The next SAVEPOINT of a step gets a syntax error.
}

func (n *network) dial(ctx context.Context, network, address string) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.refusals > 0 {
		n.refusals--
		return nil, errors.New("the network is down")
	}
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	n.conns = append(n.conns, conn)
	return &watchedConn{Conn: conn, network: n}, nil
}

// watchedConn counts a round trip for each read that follows a write.
type watchedConn struct {
	net.Conn
	network    *network
	hasWritten atomic.Bool
}

func (c *watchedConn) Write(request []byte) (int, error) {
	if name := []byte("joined_step"); bytes.Contains(request, name) && c.network.garblesSavepoint.Swap(false) {
		request = bytes.Replace(request, name, []byte("joined step"), 1)
	}
	c.hasWritten.Store(true)
	return c.Conn.Write(request)
}

func (c *watchedConn) Read(response []byte) (int, error) {
	n, err := c.Conn.Read(response)
	if c.hasWritten.Swap(false) { // Not before the read, which pgx may have begun in the background.
		c.network.roundTrips.Add(1)
	}
	return n, err
}

// cut closes all connections, and refuses a number of new ones.
func (n *network) cut(refusals int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, conn := range n.conns {
		_ = conn.Close()
	}
	n.conns, n.refusals = nil, refusals
}

// shop is one test's use of a backend, whose tables it finds empty.
type shop struct {
	*testing.T
	*backend
	store  *deduplicator.Store
	outbox *deduplicator.Outbox // It does not run, so its table has all that was committed.
	log    *logs.Recorder

	events   int // how many [shop.deliver] sends
	attempts int // how many a message gets

	calls atomic.Int64
	seen  sync.Map // the events for which [shop.isFirst] was called
	hooks sync.Map // the events whose [shop.afterCommit] function has run
}

func (b *backend) newShop(t *testing.T) *shop {
	t.Helper()
	testdb.Exec(t, b.other, `DELETE FROM notes; DELETE FROM output_messages; DELETE FROM stock;
		INSERT INTO stock VALUES (0, 0), (1, 0), (2, 0)`)
	s := &shop{T: t, backend: b, log: logs.NewRecorder(), events: handlers, attempts: 2}
	s.use(b.readCommitted)
	return s
}

func (s *shop) use(store *deduplicator.Store) {
	s.store, s.outbox = store, deduplicator.NewOutbox(store, &deadLetters{}, deduplicator.OutboxLogger(watermill.NopLogger{}))
}

// needingTrigger is for a case in which a row of moves must take from the stock.
func needingTrigger(test func(s *shop)) func(s *shop) {
	return func(s *shop) {
		if testdb.OnCitus() {
			s.Skip("Citus allows no trigger on a distributed table")
		}
		test(s)
	}
}

// cases are tests by their names.
type cases map[string]func(s *shop)

// run runs the cases on each set-up. They share its backend, because creating one takes longer than most of them.
func (c cases) run(t *testing.T, setups []setup) {
	t.Helper()
	c.runInTurn(t, setups, nil)
}

// runInTurn is run, except that the short form gives each case to only one of those set-ups that are alike.
func (c cases) runInTurn(t *testing.T, setups, alike []setup) {
	t.Helper()
	var running sync.WaitGroup // Unlike with t.Parallel, those that only wait do not queue for a processor.
	for _, how := range setups {
		running.Go(func() {
			t.Run(how.String(), func(t *testing.T) {
				b := newBackend(t, how)
				for row, name := range slices.Sorted(maps.Keys(c)) {
					if !slices.Contains(alike, how) || slices.Contains(need.InTurn(row, alike), how) {
						t.Run(name, func(t *testing.T) { c[name](b.newShop(t)) })
					}
				}
			})
		})
	}
	running.Wait()
}

// handler gets the number of an event.
type handler func(ctx context.Context, id int) error

// deadLetters is a publisher that keeps the reason for each event.
type deadLetters struct{ reasons sync.Map }

func (d *deadLetters) Close() error { return nil }

func (d *deadLetters) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		d.reasons.Store(string(msg.Payload), msg.Metadata[watermillmw.ReasonForPoisonedKey])
	}
	return nil
}

// deliver spreads the shop's events over its handlers, and returns when all are acked.
func (s *shop) deliver(handle handler) *deadLetters {
	s.Helper()
	broker, dead := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil), &deadLetters{}
	router := must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))(s)
	retry := middleware.Retry(middleware.RetryPolicy{MaxAttempts: s.attempts, ImmediateBackoff: time.Millisecond})
	router.AddMiddleware(
		must(middleware.NewFailureHandling(s.store, dead, broker, "poison", retry, middleware.Logger(s.log)))(s),
		must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), middleware.Logger(s.log)))(s),
	)
	run := s.runs.Add(1) // A store gives each warning once for a handler's name.
	for i := range handlers {
		router.AddConsumerHandler(fmt.Sprint(run, "-", i), strconv.Itoa(i), broker, func(msg *message.Message) error {
			s.calls.Add(1)
			id, _ := strconv.Atoi(string(msg.Payload))
			return handle(msg.Context(), id)
		})
	}
	defer routers.Run(s, router)()
	acked := make(chan error, 1)
	go func() {
		acked <- together(s.events, func(id int) error {
			return broker.Publish(strconv.Itoa(id%handlers), numbered(context.Background(), id))
		})
	}()
	select {
	case err := <-acked:
		require.NoError(s, err)
	case <-time.After(2 * time.Minute):
		s.Fatalf("the handlers hang after %d calls; the log has %.3000v", s.calls.Load(), fmt.Sprint(s.log.Errors()))
	}
	return dead
}

// outcome is what must become of each event.
type outcome struct {
	effects string // its notes in order, then "out" for each output, and then "hook" if that has run
	taken   int    // from the stock
	dead    string // If set, it is poisoned for a reason that matches this expression.
	warning string // If set, all warnings about a place match this expression. Otherwise there are none.
}

// runAndWant delivers the shop's events to handle, and checks the outcome of each.
func (s *shop) runAndWant(want outcome, handle handler) {
	s.Helper()
	s.wantOutcome(want, s.deliver(handle))
}

// wantWait runs mistaken as each event's first attempt, and corrected code after that. The first attempt must commit
// nothing and count for nothing, and the log must give a reason that matches the expression.
func (s *shop) wantWait(reason, warning string, mistaken handler) {
	s.Helper()
	s.attempts = 1
	s.runAndWant(outcome{effects: "corrected", warning: warning}, func(ctx context.Context, id int) error {
		if s.isFirst(id) {
			return mistaken(ctx, id)
		}
		return note(ctx, s.db, id, "corrected")
	})
	entries := s.log.Errors()
	i := slices.IndexFunc(entries, func(entry logs.Entry) bool { return entry.Msg == "Message waits" })
	require.GreaterOrEqual(s, i, 0, "the log has %v", entries)
	assert.Regexp(s, reason+`.*It is at \w+_test\.go:\d+`, entries[i].Err.Error())
}

// wantOutcome checks each event's effects and dead letter, and the shop's stock and warnings.
func (s *shop) wantOutcome(want outcome, dead *deadLetters) {
	s.Helper()
	wanted, got := make([]string, s.events), s.effects()
	for id := range wanted {
		wanted[id] = want.effects
		reason, isDead := dead.reasons.Load(strconv.Itoa(id))
		if want.dead == "" {
			require.False(s, isDead, "event %d is poisoned: %v", id, reason)
		} else {
			require.True(s, isDead, "event %d has committed %q", id, got[id])
			require.Regexp(s, want.dead, reason)
			require.NotContains(s, reason, s.otherEntry())
		}
	}
	assert.Equal(s, wanted, got)
	testdb.Want(s, s.other, want.taken*s.events, "SELECT sum(taken) FROM stock")

	warnings := s.warnings()
	assert.Equal(s, want.warning != "", len(warnings) > 0, "the warnings are %q", warnings)
	for _, warning := range warnings {
		assert.Regexp(s, want.warning+`.*It is at \w+_test\.go:\d+`, warning)
		assert.NotContains(s, strings.Replace(warning, "or use "+joinPool, "", 1), s.otherEntry())
	}
}

// otherEntry is the function that the shop has not called, and that no text may name.
func (s *shop) otherEntry() string {
	if s.entry == joinDB {
		return "JoinPool"
	}
	return "JoinDB"
}

// warnings returns those about a place in the code.
func (s *shop) warnings() (texts []string) {
	for _, entry := range s.log.Errors() {
		if text := fmt.Sprint(entry.Err); entry.Msg == "Check the set-up" && strings.Contains(text, "It is at ") {
			texts = append(texts, text)
		}
	}
	return texts
}

// effects returns [outcome.effects] for each event.
func (s *shop) effects() []string {
	rows := must(s.other.Query(`SELECT id, what, 1 FROM notes
		UNION ALL SELECT convert_from(payload, 'UTF8')::int, 'out', 2 FROM output_messages ORDER BY 3, 2`))(s)
	defer rows.Close()
	all := make([]string, s.events)
	add := func(id int, what string) { all[id] = strings.TrimSpace(all[id] + " " + what) }
	for rows.Next() {
		var id int
		var what string
		require.NoError(s, rows.Scan(&id, &what, new(int)))
		add(id, what)
	}
	require.NoError(s, rows.Err())
	for id := range s.events {
		if _, hasRun := s.hooks.Load(id); hasRun {
			add(id, "hook")
		}
	}
	return all
}

// isFirst is true once for each event.
func (s *shop) isFirst(id int) bool {
	_, isLater := s.seen.LoadOrStore(id, nil)
	return !isLater
}

// provokeConflict changes an event's product once, after the snapshot of its first attempt at repeatable read.
func (s *shop) provokeConflict(id int) {
	if s.isFirst(id) {
		_, err := s.other.Exec("UPDATE stock SET taken = taken WHERE id = $1", id%3)
		assert.NoError(s, err)
	}
}

func (s *shop) afterCommit(ctx context.Context, id int) {
	middleware.AfterCommit(ctx, func() { s.hooks.Store(id, nil) })
}

func numbered(ctx context.Context, id int) *message.Message {
	return message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(strconv.Itoa(id)))
}

func (s *shop) publish(ctx context.Context, id int) error {
	return s.outbox.Publisher().Publish("out", numbered(ctx, id))
}

// answer is how a saga's handler ends: it turns any error of its repository into a refusal.
func (s *shop) answer(ctx context.Context, id int, err error) error {
	if err != nil {
		return note(ctx, s.db, id, "refused")
	}
	return note(ctx, s.db, id, "ok")
}

// inStep runs work in a repository's own transaction.
func (s *shop) inStep(ctx context.Context, work func(tx step) error) error {
	tx, err := s.db.begin(ctx, sql.TxOptions{})
	if err != nil {
		return err
	}
	defer func() { _ = tx.rollback(ctx) }()
	if err := work(tx); err != nil {
		return err
	}
	return tx.commit(ctx)
}

const takeOne = "UPDATE stock SET taken = taken + 1 WHERE id = $1"

// take changes the product of an event, which it shares with a third of the others.
func take(ctx context.Context, on session, id int) error { return on.exec(ctx, takeOne, id%3) }

// note inserts a row that appears in the [outcome.effects] of event id.
func note(ctx context.Context, on session, id int, what string) error {
	return on.exec(ctx, "-- name: Note :exec\nINSERT INTO notes VALUES ($1, $2)", id, what)
}

func raise(state string) string {
	return "DO 'BEGIN RAISE ''planned'' USING ERRCODE = ''" + state + "''; END'"
}

func cancelled(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	cancel()
	return ctx
}

// together calls do in n goroutines.
func together(n int, do func(i int) error) error {
	var goroutines sync.WaitGroup
	errs := make([]error, n)
	for i := range n {
		goroutines.Go(func() { errs[i] = do(i) })
	}
	goroutines.Wait()
	return errors.Join(errs...)
}
