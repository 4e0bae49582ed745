package bench_test

import (
	"context"
	"database/sql"
	"os"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/distant"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

// TestMain is without goleak: drivers end their connections after the pools are closed.
func TestMain(m *testing.M) {
	m.Run()
	_ = os.RemoveAll(buildDir)
}

// buildDir has the programs that benchmarks have built, if any.
var buildDir string

// rig is a database with the table effects, and the variants that are compared on it. They take turns,
// so that all of them suffer from what else the machine does. It reports medians over the blocks:
//
//	us-NAME         microseconds per message
//	x-NAME          the speed relative to the variant's baseline: 0.5 is half as fast
//	effects/s/core  of the variant "groups", ordered and each once: per second, divided by the machine's cores
//	us-latency      what BENCH_LATENCY has really added to a round trip, on average
type rig struct {
	*testing.B
	shards   int
	block    int // messages of a shard, before it is the next variant's turn
	entities int // that the messages of all shards are about
	database *testdb.Database
	dialer   distant.Dialer
	db       *sql.DB
	store    *deduplicator.Store
	variants []*variant
}

// newRig opens a database. BENCH_LATENCY is how many milliseconds a round trip to it takes in addition,
// BENCH_ENTITIES how many entities there are, and BENCH_BLOCK how many messages of a shard wait when the clock starts.
func newRig(b *testing.B, driver testdb.Driver, shards int) *rig {
	r := &rig{B: b, shards: shards, block: int(env.Number(b, "BENCH_BLOCK", 200)), entities: int(env.Number(b, "BENCH_ENTITIES", 100)), database: testdb.Create(b, driver)}
	if driver.Dialect != sqldb.SQLite {
		r.dialer.Delay = time.Duration(env.Number(b, "BENCH_LATENCY", 0)) * time.Millisecond
	}
	r.db = r.pool()
	r.store = r.open()
	r.exec("CREATE TABLE effects (id varchar(40) PRIMARY KEY)")
	r.exec("CREATE TABLE stock (id varchar(40) PRIMARY KEY, sold integer NOT NULL)")
	return r
}

func (r *rig) pool() *sql.DB {
	var db *sql.DB
	if r.dialer.Delay > 0 {
		db = r.openDistant()
	} else {
		db = r.database.Open(r)
	}
	db.SetMaxOpenConns(r.shards + 4)
	db.SetMaxIdleConns(r.shards + 4)
	return db
}

func (r *rig) open(opts ...deduplicator.Option) *deduplicator.Store {
	return teststore.Open(r, r.db, opts...)
}

// openPool returns a store on a pool of pgx.
func (r *rig) openPool() *deduplicator.Store {
	config, err := pgxpool.ParseConfig(r.database.DSN)
	r.check(err)
	config.MaxConns = int32(r.shards + 4) //nolint:gosec // few
	if r.dialer.Delay > 0 {
		config.ConnConfig.DialFunc = r.dialer.Dial
	}
	pool, err := pgxpool.NewWithConfig(r.Context(), config)
	r.check(err)
	r.Cleanup(pool.Close)
	store, err := pgxstore.Open(r.Context(), pool)
	r.check(err)
	return store
}

func (r *rig) exec(query string, args ...any) {
	_, err := r.db.ExecContext(r.Context(), r.database.Driver.Dialect.Rebind(query), args...)
	r.check(err)
}

func (r *rig) check(err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}

// work is what a handler does in its transaction.
type work func(ctx context.Context, tx *sql.Tx, msg *message.Message) error

// sell is the work of most variants: each statement counts in a row of the message's entity.
func (r *rig) sell(statements int) work {
	count := "ON CONFLICT (id) DO UPDATE SET sold = stock.sold + 1"
	if r.database.Driver.Dialect == sqldb.MySQL {
		count = "ON DUPLICATE KEY UPDATE sold = sold + 1"
	}
	query := core.StoreOf(r.store).Database().Bind("INSERT INTO stock (id, sold) VALUES (?, 1) " + count)
	return func(ctx context.Context, tx *sql.Tx, msg *message.Message) (err error) {
		for i := 0; i < statements && err == nil; i++ {
			_, err = tx.ExecContext(ctx, query, msg.Metadata["entity"]+"/"+strconv.Itoa(i))
		}
		return err
	}
}

// insert is the work of a message that makes something new: a row with a random id.
func (r *rig) insert() work {
	query := core.StoreOf(r.store).Database().Bind("INSERT INTO effects (id) VALUES (?)")
	return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
		_, err := tx.ExecContext(ctx, query, msg.UUID)
		return err
	}
}

// bare is a handler without protection: begin, work, commit.
func (r *rig) bare(do work) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		tx, err := r.db.BeginTx(msg.Context(), nil)
		if err != nil {
			return nil, err
		}
		defer tx.Rollback() //nolint:errcheck // after Commit it does nothing
		if err := do(msg.Context(), tx, msg); err != nil {
			return nil, err
		}
		return nil, tx.Commit()
	}
}

// protected is a handler for the plugin, which returns some messages.
func protected(do work, outputs int) message.HandlerFunc {
	return func(msg *message.Message) (returned []*message.Message, err error) {
		for range outputs {
			returned = append(returned, message.NewMessage(watermill.NewUUID(), msg.Payload))
		}
		return returned, do(msg.Context(), middleware.Tx(msg.Context()), msg)
	}
}

func plugin(store *deduplicator.Store, opts ...middleware.PluginOption) message.RouterPlugin {
	return middleware.Deduplicate(store, deduplicator.FromUUID(), append(opts, middleware.AnyOrder())...)
}

var (
	stale  = middleware.RejectStale(ordering.FromMetadata("entity"), ordering.VersionFromMetadata("version"))
	groups = middleware.Groups(50)
)

// source is where the messages of one variant come from.
type source struct {
	message.Subscriber
	topic   string
	publish func([]*message.Message) error
}

// memory is a broker that costs nothing.
func memory(topic string, shards int) source {
	broker := aheadtest.New(shards)
	return source{Subscriber: broker, topic: topic, publish: func(messages []*message.Message) error {
		for i, msg := range messages {
			broker.Add(i%shards, msg)
		}
		return nil
	}}
}

// variant is one way to handle messages.
type variant struct {
	source
	name, baseline string
	publishing     sync.RWMutex          // nothing is handled meanwhile
	handed         chan *message.Message // which have come
	sent           int                   // messages: the next block goes on with the next entity
	times          []time.Duration       // of each block
}

func (r *rig) add(name, baseline string, from source) *variant {
	v := &variant{source: from, name: name, baseline: baseline, handed: make(chan *message.Message, 2*r.block*r.shards)}
	r.variants = append(r.variants, v)
	return v
}

// route adds a variant that is a Router. The handler of a topic has its name.
func (r *rig) route(name, baseline string, from source, plugin message.RouterPlugin, handler message.HandlerFunc) *message.Router {
	v := r.add(name, baseline, from)
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	r.check(err)
	if plugin != nil {
		router.AddPlugin(plugin)
	}
	router.AddHandler(from.topic, from.topic, v, "out", nowhere{}, handler)
	routers.Run(r, router)
	return router
}

// hold returns when the clock has started.
func (v *variant) hold(msg *message.Message) {
	v.handed <- msg
	v.publishing.RLock()
	defer v.publishing.RUnlock()
}

// Subscribe holds each message that comes.
func (v *variant) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	in, err := v.Subscriber.Subscribe(ctx, topic)
	if err != nil {
		return nil, err
	}
	out := make(chan *message.Message)
	go func() {
		defer close(out)
		for msg := range in {
			v.hold(msg)
			out <- msg
		}
	}()
	return out, nil
}

// run publishes messages, and then takes the time until all are acknowledged.
func (r *rig) run(v *variant, messages int) {
	first := time.Now().UnixMicro()                    // version
	entities := max(1, r.entities/r.shards) * r.shards // a broker in memory gives shard i%shards to message i
	published := make([]*message.Message, messages)
	for i := range published {
		published[i] = message.NewMessage(watermill.NewUUID(), []byte(`{"order": "7", "sku": "A", "quantity": 1}`))
		published[i].Metadata = message.Metadata{"entity": strconv.Itoa((v.sent + i) % entities), "version": strconv.FormatInt(first+int64(i), 10), "ulid": watermill.NewULID()}
	}
	v.sent += messages
	v.publishing.Lock()
	r.check(v.publish(published))
	v.handed <- <-v.handed // The clock starts when a message has arrived.
	began := time.Now()
	v.publishing.Unlock()
	for acked := 0; acked < messages; {
		msg := <-v.handed
		select {
		case <-msg.Acked():
			acked++
		case <-msg.Nacked(): // it comes again
		}
	}
	v.times = append(v.times, time.Since(began))
}

// compare lets the variants take turns, after a first block that does not count, and reports.
func (r *rig) compare() {
	round := func() {
		for _, v := range r.variants {
			r.run(v, r.block*r.shards)
			for left := 1; left > 0; { // or deleting its outputs would slow down the next one
				r.check(r.db.QueryRowContext(r.Context(), "SELECT COUNT(*) FROM output_messages").Scan(&left))
			}
		}
	}
	round()
	times := map[string][]time.Duration{}
	for _, v := range r.variants {
		v.times = nil
	}
	for r.Loop() {
		round()
	}
	r.ReportMetric(0, "ns/op") // of all variants: says nothing
	if added := r.dialer.Added(); added > 0 {
		r.ReportMetric(float64(added.Microseconds()), "us-latency")
	}
	for _, v := range r.variants {
		times[v.name] = v.times
		var speeds, each []float64
		for i, took := range v.times {
			each = append(each, float64(took.Microseconds())/float64(r.block*r.shards))
			if v.baseline != "" {
				speeds = append(speeds, float64(times[v.baseline][i])/float64(took))
			}
		}
		if v.baseline != "" {
			r.ReportMetric(median(speeds), "x-"+v.name)
		}
		r.ReportMetric(median(each), "us-"+v.name)
		if v.name == "groups" {
			r.ReportMetric(1e6/median(each)/float64(runtime.NumCPU()), "effects/s/core")
		}
	}
}

func median(values []float64) float64 {
	slices.Sort(values)
	return (values[(len(values)-1)/2] + values[len(values)/2]) / 2
}

// nowhere is a publisher.
type nowhere struct{}

func (nowhere) Publish(string, ...*message.Message) error { return nil }
func (nowhere) Close() error                              { return nil }
