package drivers_test

import (
	"database/sql"
	"math"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var (
	byEntity  = ordering.FromMetadata("entity")
	byVersion = ordering.VersionFromMetadata("version")
)

// mode is a set-up whose handler has one statement.
type mode struct {
	name      string
	options   []middleware.PluginOption
	outputs   int
	plain     bool // The plain middlewares take the plugin's place.
	retries   bool // NewFailureHandling precedes them.
	stale     bool // NewStaleRejection follows NewDeduplication.
	between   bool // Another middleware stands between those two.
	duplicate bool // Every message is the first one again.
	mixed     bool // Each message follows one of the other kind, new or duplicate, which is not measured.

	ordinary, pipelined int64 // round trips on PostgreSQL
}

func modes() []mode {
	keepOrder, rejectStale := middleware.KeepOrder(byEntity), middleware.RejectStale(byEntity, byVersion)
	with := func(options ...middleware.PluginOption) []middleware.PluginOption { return options }
	return []mode{
		{name: "default", ordinary: 4, pipelined: 3},
		{name: "KeepOrder", options: with(keepOrder), ordinary: 4, pipelined: 3},
		{name: "Sequence", options: with(middleware.Sequence(byEntity, byVersion)), ordinary: 4, pipelined: 3},
		{name: "an output", outputs: 1, ordinary: 5, pipelined: 3},
		{name: "RejectStale", options: with(rejectStale), ordinary: 4, pipelined: 3},
		{name: "KeepOrder and RejectStale", options: with(keepOrder, rejectStale), ordinary: 4, pipelined: 3},
		{name: "first seen", options: with(middleware.SequenceFromFirstSeen(byEntity, byVersion)), ordinary: 4, pipelined: 3},
		{name: "two outputs", outputs: 2, options: with(keepOrder), ordinary: 6, pipelined: 3},
		{name: "Trail", options: with(keepOrder, middleware.Trail()), ordinary: 5, pipelined: 4},
		{name: "a duplicate", options: with(keepOrder), duplicate: true, mixed: true, ordinary: 4, pipelined: 3},
		{name: "between duplicates", mixed: true, ordinary: 4, pipelined: 3},
		{name: "plain between duplicates", plain: true, mixed: true, ordinary: 4, pipelined: 3},
		{name: "a replay", options: with(keepOrder), duplicate: true, ordinary: 1, pipelined: 1},
		{name: "a plain replay", plain: true, options: with(rejectStale), duplicate: true, ordinary: 1, pipelined: 1},
		{name: "plain", plain: true, options: with(rejectStale), ordinary: 4, pipelined: 3},
		{name: "stale rejection", plain: true, stale: true, ordinary: 4, pipelined: 3},
		{name: "stale rejection after another middleware", plain: true, stale: true, between: true, ordinary: 5, pipelined: 4},
		{name: "a duplicate of stale rejection", plain: true, stale: true, duplicate: true, mixed: true, ordinary: 4, pipelined: 3},
		{name: "a replay of stale rejection", plain: true, stale: true, duplicate: true, ordinary: 1, pipelined: 1},
		{name: "plain with an output", plain: true, outputs: 1, ordinary: 5, pipelined: 4},
		{name: "failure handling with an output", plain: true, retries: true, outputs: 1, ordinary: 5, pipelined: 3},
	}
}

func TestRoundTripsOnPostgreSQL(t *testing.T) {
	t.Parallel()
	const defaultSettings = ""
	type opener func(t *testing.T, dsn string, opts ...deduplicator.Option) *deduplicator.Store
	through := func(driver, settings string) opener {
		return func(t *testing.T, dsn string, opts ...deduplicator.Option) *deduplicator.Store {
			t.Helper()
			db := openPool(t, driver, dsn+settings)
			db.SetMaxIdleConns(sealPool)
			return openStore(t, db, opts...)
		}
	}
	pipelined := func(settings string) opener {
		return func(t *testing.T, dsn string, opts ...deduplicator.Option) *deduplicator.Store {
			t.Helper()
			db := pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(dsn + settings))(t))
			t.Cleanup(func() { _ = db.Close() })
			db.SetMaxIdleConns(sealPool)
			return openStore(t, db, opts...)
		}
	}
	for name, c := range map[string]struct {
		open      opener
		isolation sql.IsolationLevel
		pipelines bool
		pooled    bool
	}{
		"pgx":                 {open: through("pgx", defaultSettings)},
		"pgx at serializable": {open: through("pgx", defaultSettings), isolation: sql.LevelSerializable},
		"pq":                  {open: through("postgres", "&binary_parameters=yes")},

		"pgxstore.Open":                     {open: openPgxStore, pipelines: true},
		"pgxstore.OpenDB":                   {open: pipelined(defaultSettings), pipelines: true},
		"pgxstore.OpenDB at serializable":   {open: pipelined(defaultSettings), pipelines: true, isolation: sql.LevelSerializable},
		"pgxstore.OpenDB through PgBouncer": {open: pipelined("&default_query_exec_mode=exec"), pipelines: true, pooled: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var w wire
			database := testdb.Create(t, testdb.PGX)
			if c.pooled {
				database = database.ThroughPgBouncer(t)
			}
			database = database.Through(t, func(upstream string) string { return w.listen(t, upstream) })
			var opts []deduplicator.Option
			if c.isolation != sql.LevelDefault {
				opts = append(opts, deduplicator.Isolation(c.isolation))
			}
			store := c.open(t, database.DSN, opts...)
			for _, m := range modes() {
				want := m.ordinary
				if c.pipelines {
					want = m.pipelined
				}
				if got := m.perMessage(t, store, &w.roundTrips, want); got != want {
					t.Errorf("%s: %d round trips, want %d", m.name, got, want)
				}
			}
		})
	}
}

// Without interpolateParams, the driver prepares each statement with arguments that the store has not prepared.
func TestNothingIsPreparedPerMessageOnMySQL(t *testing.T) {
	t.Parallel()
	var w wire
	database := testdb.Create(t, testdb.MySQL)
	database = database.Through(t, func(upstream string) string { return w.listen(t, upstream) })
	require.NotContains(t, database.DSN, "interpolateParams")
	store := openStore(t, database.Open(t))
	require.Positive(t, w.prepares.Load(), "the proxy sees no prepared statement at all")
	for _, m := range modes() {
		if got := m.perMessage(t, store, &w.prepares, 0); got != 0 {
			t.Errorf("%s: %d statements are prepared per message", m.name, got)
		}
	}
}

// perMessage returns by how much a counter grows between a message's delivery and its ack. That is the least of
// several, because connections prepare statements once, and background queries add to some. With a sequence, a
// transaction that is slow also costs a query. So it measures further messages while the result is above want.
func (m mode) perMessage(t *testing.T, store *deduplicator.Store, counter *atomic.Int64, want int64) int64 {
	t.Helper()
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	sink := gochannel.NewGoChannel(gochannel.Config{}, nil)
	router := message.NewDefaultRouter(nil)
	var calls atomic.Int64
	handler := router.AddHandler(m.name, "in", broker, "out", sink, func(msg *message.Message) ([]*message.Message, error) {
		calls.Add(1)
		var outputs []*message.Message
		for range m.outputs {
			outputs = append(outputs, message.NewMessage(watermill.NewUUID(), nil))
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "SELECT 1")
		return outputs, err
	})
	if m.plain { // Its outbox is not run, since the relay would add to every message.
		options := []middleware.DeduplicationOption{middleware.Outbox(deduplicator.NewOutbox(store, sink))}
		for _, option := range m.options {
			options = append(options, option.(middleware.DeduplicationOption)) //nolint:forcetypeassert // See modes.
		}
		if m.retries {
			handler.AddMiddleware(testdb.Must(middleware.NewFailureHandling(store, sink, nil, "poison"))(t))
		}
		handler.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), options...))(t))
		if m.between {
			handler.AddMiddleware(watermillmw.CorrelationID)
		}
		if m.stale {
			handler.AddMiddleware(testdb.Must(middleware.NewStaleRejection(store, byEntity, byVersion))(t))
		}
	} else {
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), append(m.options, middleware.AnyOrder())...))
	}
	defer routers.Run(t, router)()

	sent := map[string]bool{}
	send := func(i int, isDuplicate bool) {
		number := strconv.Itoa(i)
		if isDuplicate {
			number = "1"
		}
		sent[number] = true
		msg := message.NewMessage(number, nil)
		msg.Metadata = message.Metadata{"entity": "a", "version": number}
		wait.Publish(t, broker, "in", msg)
	}
	send(1, false)
	least := int64(math.MaxInt64)
	const minMessages, maxMessages = 20, 50
	for i := 2; i <= minMessages || least > want && i <= maxMessages; i++ {
		if m.mixed {
			send(i, !m.duplicate)
		}
		if i > minMessages {
			// A message causes background work up to 100 ms after its ack, such as the deletion of its outputs. On a slow
			// machine, that work always falls within the next message, unless there is a pause between them.
			time.Sleep(300 * time.Millisecond)
		}
		before := counter.Load()
		send(i, m.duplicate)
		least = min(least, counter.Load()-before)
	}
	require.EqualValues(t, len(sent), calls.Load(), m.name)
	return least
}
