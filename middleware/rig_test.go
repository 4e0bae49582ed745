package middleware_test

import (
	"database/sql"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// patience is for what must happen.
const patience = 30 * time.Second

// rig is a router with its database and a broker in memory, whose Publish returns when the
// message is acknowledged.
type rig struct {
	*testing.T
	db     *sql.DB
	store  *deduplicator.Store
	broker *gochannel.GoChannel
	router *message.Router
	groups *groupLog // Set by watchGroups.
}

var byID = deduplicator.FromMetadata("event_id")

// on runs a test on each kind of database.
func on(t *testing.T, test func(r *rig)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) { test(newRig(t, database)) })
}

// onOne is [on] for a test whose behaviour does not depend on the dialect. The short form takes one kind of database.
func onOne(t *testing.T, test func(r *rig)) {
	t.Helper()
	onRow(t, need.RowOf(t), test)
}

// onRow is [onOne] for a row of a table. Consecutive rows take the kinds of database in turn.
func onRow(t *testing.T, row int, test func(r *rig)) {
	t.Helper()
	testdb.On(t, testdb.InTurn(row, testdb.Servers), func(t *testing.T, database *testdb.Database) { test(newRig(t, database)) })
}

// withOneOf returns the set-ups for a test. The short form keeps only one of those that are alike, by the test's name.
func withOneOf[V any](t *testing.T, setUps map[string]V, alike ...string) map[string]V {
	chosen, kept := need.InTurn(need.RowOf(t), alike), maps.Clone(setUps)
	maps.DeleteFunc(kept, func(name string, _ V) bool { return slices.Contains(alike, name) && !slices.Contains(chosen, name) })
	return kept
}

func newRig(t *testing.T, database *testdb.Database) *rig {
	t.Helper()
	return newRigOn(t, database.Open(t))
}

func newRigOn(t *testing.T, db *sql.DB) *rig {
	t.Helper()
	r := &rig{T: t, db: db}
	r.open(r.db)
	r.exec("CREATE TABLE effects (id varchar(100) NOT NULL, n integer NOT NULL)")
	r.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	r.router = newRouter(t)
	return r
}

// open gives the rig a new store, with the tables that the test's [rigSettings] ask for.
func (r *rig) open(db *sql.DB, opts ...deduplicator.Option) {
	r.Helper()
	if settingsOf(r).minimalTables {
		opts = append(opts, deduplicator.MinimalTables())
	}
	access.Use(r, db)
	r.store = teststore.Open(r, db, opts...)
}

func newRouter(t *testing.T) *message.Router {
	t.Helper()
	return must(message.NewRouter(message.RouterConfig{}, logs.ToTest(t)))(t)
}

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }

var noError = testdb.NoError

func (r *rig) exec(query string) { r.Helper(); testdb.Exec(r, r.db, query) }

// count returns a number that a query selects.
func (r *rig) count(query string) int { r.Helper(); return testdb.Count(r, r.db, query) }

// want checks what a query selects.
func (r *rig) want(want int, query string) { r.Helper(); testdb.Want(r, r.db, want, query) }

// await waits until a query selects want.
func (r *rig) await(want int, query string) { r.Helper(); testdb.Await(r, r.db, want, query) }

// run starts a router and closes it at the end of the test.
func (r *rig) run(router *message.Router) (stop func()) { r.Helper(); return routers.Run(r, router) }

// handle runs a protected handler "stock" of the topic "orders".
func (r *rig) handle(handler message.NoPublishHandlerFunc, opts ...middleware.PluginOption) (stop func()) {
	r.Helper()
	r.router.AddPlugin(deduplicate(r.store, byID, opts...))
	r.router.AddConsumerHandler("stock", "orders", r.broker, handler)
	return r.run(r.router)
}

// answer runs a protected handler "confirm" of the topic "orders", which publishes to "confirmed".
func (r *rig) answer(out message.Publisher, handler message.HandlerFunc, opts ...middleware.PluginOption) {
	r.Helper()
	r.router.AddPlugin(deduplicate(r.store, byID, opts...))
	r.router.AddHandler("confirm", "orders", r.broker, "confirmed", out, handler)
	r.run(r.router)
}

// leaveHeld ends the router after its handler "stock" has failed with event 1, which is held.
func (r *rig) leaveHeld() {
	r.Helper()
	stop := r.handle(func(*message.Message) error { return errors.New("not yet") })
	r.publish("orders", event("1"))
	stop()
}

// effect writes a row in the handler's transaction.
func effect(msg *message.Message) error { return effectAnd(msg, func() {}) }

// effectAnd is effect, and then calls linger. If the test's path has a step, that is still open.
func effectAnd(msg *message.Message, linger func()) error {
	ctx := msg.Context()
	return access.Run(ctx, func(tx access.Session) error {
		_, err := tx.ExecContext(ctx, "INSERT INTO effects (id, n) VALUES ('"+msg.Metadata.Get("event_id")+"', 1)")
		linger()
		return err
	})
}

// failsUntil is a handler that fails with one event until it is mended.
func failsUntil(mended *atomic.Bool, id string, handler message.NoPublishHandlerFunc) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		if msg.Metadata.Get("event_id") == id && !mended.Load() {
			return errors.New("not yet")
		}
		return handler(msg)
	}
}

// event is a message with an id, and other fields in pairs.
func event(id string, fields ...string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte(`{"id": "`+id+`"}`))
	msg.Metadata.Set("event_id", id)
	for i := 0; i < len(fields); i += 2 {
		msg.Metadata.Set(fields[i], fields[i+1])
	}
	return msg
}

// publish returns when each message is acked.
func (r *rig) publish(topic string, messages ...*message.Message) {
	r.Helper()
	wait.Publish(r, r.broker, topic, messages...)
}

// deduplicate is the plugin for tests in which order does not matter, unless they pass an ordering option.
func deduplicate(store *deduplicator.Store, key deduplicator.KeyFunc, opts ...middleware.PluginOption) message.RouterPlugin {
	return middleware.Deduplicate(store, key, append(slices.Clip(opts), middleware.AnyOrder())...)
}

// as converts options to the type that a constructor takes.
func as[To, From any](opts []From) []To {
	converted := make([]To, len(opts))
	for i, opt := range opts {
		converted[i], _ = any(opt).(To) // A nil option stays nil.
	}
	return converted
}
