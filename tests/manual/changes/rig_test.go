// Package changes_test follows each procedure of changing.md, failover.md and lost-messages.md in docs/operations, with the
// commands and SQL of those pages. Package tests/internal/procedure says how it recognizes each step.
//
// The tests named TestShop run every procedure that deletes, copies, replays or moves data, including those of other
// pages, beside everything that it could harm: see [shop].
package changes_test

import (
	"database/sql"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	patience    = 3 * time.Minute // for what must happen
	shards      = 2
	orders      = 10
	poisonTopic = "orders.stock.poison"
)

// programs is the folder in which the commands poisoned and held are built.
var programs string

func TestMain(m *testing.M) {
	_ = flag.Set("test.parallel", "6") // The tests mostly wait. The command line still overrides this.
	var err error
	if programs, err = os.MkdirTemp("", "changes"); err != nil {
		log.Fatal(err)
	}
	defer func() { _ = os.RemoveAll(programs) }()
	m.Run()
}

// tables says which of the store's tables a service has.
type tables bool

const (
	minimalTables tables = false
	allTables     tables = true
)

// rig is a service with its broker, database and producer. The table effects gets a row for each effect, so a doubled
// one has two.
type rig struct {
	*testing.T
	database *testdb.Database
	db       *sql.DB
	store    *deduplicator.Store
	tables   tables

	server   server
	url      string
	prefix   string // of topics and consumer groups, on the shared Kafka
	producer message.Publisher
	topic    string // of the producer, and of the next instance

	release release // the last one that was started
	running []func()
	version int
	sent    []batch
	wanted  []string // effects
}

// onBothBrokers gives each broker one database, and in the long form both.
func onBothBrokers(t *testing.T, tables tables, test func(r *rig)) {
	onBrokers(t, []services.Name{services.AMQP, services.Kafka}, tables, test)
}

// onBrokerInTurn is onBothBrokers for one of several tests of a procedure. The short form takes RabbitMQ for an even
// turn, and otherwise Kafka.
func onBrokerInTurn(t *testing.T, turn int, tables tables, test func(r *rig)) {
	onBrokers(t, need.InTurn(turn, []services.Name{services.AMQP, services.Kafka}), tables, test)
}

func onBrokers(t *testing.T, short []services.Name, tables tables, test func(r *rig)) {
	t.Parallel()
	databases := map[services.Name][]testdb.Driver{services.AMQP: {testdb.MySQL}, services.Kafka: {testdb.PGX}}
	maps.DeleteFunc(databases, func(name services.Name, _ []testdb.Driver) bool { return !slices.Contains(short, name) })
	if need.Long() {
		for _, name := range []services.Name{services.AMQP, services.AMQP4, services.Kafka} {
			databases[name] = testdb.Remote
		}
	}
	for name, drivers := range databases {
		for _, driver := range drivers {
			t.Run(string(name)+"-"+driver.Name, func(t *testing.T) {
				t.Parallel()
				test(newRig(t, name, driver, tables))
			})
		}
	}
}

func needLongForm(t *testing.T) {
	if !need.Long() {
		t.Skip("only the long form has this test: set TEST_LONG=1")
	}
}

// casesOnBrokers runs each case on both brokers in the long form. Otherwise the cases take turns on the brokers.
func casesOnBrokers[C fmt.Stringer](t *testing.T, cases []C, test func(*rig, C)) {
	t.Parallel()
	for i, c := range cases {
		for j, name := range []services.Name{services.AMQP4, services.Kafka} {
			if need.Long() || i%2 == j {
				t.Run(c.String()+"/"+string(name), func(t *testing.T) {
					t.Parallel()
					test(newRig(t, name, testdb.Remote[(i/2+j)%2], allTables), c)
				})
			}
		}
	}
}

func newRig(t *testing.T, name services.Name, driver testdb.Driver, tables tables) *rig {
	return newRigOn(t, name, testdb.Create(t, driver), tables)
}

func newRigOn(t *testing.T, name services.Name, database *testdb.Database, tables tables) *rig {
	r := &rig{T: t, database: database, tables: tables, topic: "orders"}
	r.db = r.database.Open(t)
	r.store = r.openStore(r.db)
	testdb.Exec(t, r.db, "CREATE TABLE effects (effect varchar(100))")
	if name == services.Kafka {
		r.useKafka()
	} else {
		r.useRabbitMQ(name)
	}
	r.connectProducer()
	return r
}

func (r *rig) connectProducer() {
	producer, _, err := broker.Open(r.url, broker.Config{Key: orderID, Shards: shards}, nil)
	require.NoError(r, err)
	r.Cleanup(func() { assert.NoError(r, producer.Close()) })
	r.producer = producer
}

// batch has one event of the same type for each order.
type batch struct {
	typeName, label string
	version         int
}

func (b batch) id(order int) string { return fmt.Sprint(b.label, "/", b.typeName, "/", order) }

// newBatch returns events with a higher version than all earlier ones, and expects each to have the given effects.
func (r *rig) newBatch(typeName, label string, effects ...string) batch {
	r.version++
	b := batch{typeName: typeName, label: label, version: r.version}
	r.expectEffects(b, effects...)
	return b
}

// expectEffects adds the effects of a batch's events to those that [rig.awaitEffects] waits for.
func (r *rig) expectEffects(b batch, effects ...string) {
	for _, effect := range effects {
		for order := range orders {
			r.wanted = append(r.wanted, effect+" "+b.id(order))
		}
	}
}

func (r *rig) messages(b batch) (all []*message.Message) {
	for order := range orders {
		payload := testdb.Must(json.Marshal(event{EventID: b.id(order), OrderID: fmt.Sprint(order), Version: b.version}))(r)
		msg := message.NewMessage(watermill.NewUUID(), payload)
		msg.Metadata.Set("name", b.typeName)
		all = append(all, msg)
	}
	return all
}

func (r *rig) publish(b batch) {
	require.NoError(r, r.producer.Publish(r.prefix+r.topic, r.messages(b)...))
}

// send publishes a new batch, which [rig.resend] will duplicate.
func (r *rig) send(typeName, label string, effects ...string) {
	b := r.newBatch(typeName, label, effects...)
	r.sent = append(r.sent, b)
	r.publish(b)
}

func (r *rig) resend() {
	for _, b := range r.sent {
		r.publish(b)
	}
}

// sendOnce publishes a new batch that is never resent, because a duplicate would hide its loss.
func (r *rig) sendOnce(typeName, label string, effects ...string) batch {
	b := r.newBatch(typeName, label, effects...)
	r.publish(b)
	return b
}

// poison sends a batch on which one running handler fails, and waits for its dead letters.
func (r *rig) poison(typeName string, effects ...string) batch {
	r.Helper()
	b := r.sendOnce(typeName, faultyLabel, effects...)
	r.awaitDeadLetters(b)
	return b
}

// schedule stores a batch until [rig.fireTimers].
func (r *rig) schedule(typeName string) batch {
	b := r.newBatch(typeName, "timer")
	all := r.messages(b)
	for _, msg := range all {
		delay.Message(msg, delay.Until(time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)))
	}
	tx := testdb.Must(r.db.BeginTx(r.Context(), nil))(r)
	require.NoError(r, deduplicator.NewOutbox(r.store, r.producer).Publish(r.Context(), tx, r.prefix+r.topic, all...))
	require.NoError(r, tx.Commit())
	return b
}

// fireTimers also changes the time in the metadata, or the outbox would schedule the messages again.
func (r *rig) fireTimers() {
	update := core.StoreOf(r.store).Database().Bind("UPDATE scheduled_messages SET due_at = stored_at, metadata = ? WHERE id = ")
	for _, id := range column(r.T, r.db, "SELECT id FROM scheduled_messages") {
		metadata := column(r.T, r.db, "SELECT metadata FROM scheduled_messages WHERE id = "+id)[0]
		require.Contains(r, metadata, "2100-")
		testdb.Exec(r, r.db, update+id, []byte(strings.ReplaceAll(metadata, "2100-", "2020-")))
	}
}

// awaitNone waits until pending returns nothing.
func (r *rig) awaitNone(what string, pending func() []string) {
	r.Helper()
	for deadline := time.Now().Add(patience); ; time.Sleep(200 * time.Millisecond) {
		left := pending()
		if len(left) == 0 {
			return
		}
		require.True(r, time.Now().Before(deadline), "%s: %q", what, left)
	}
}

// column returns the rows of a query of one column.
func column(t *testing.T, db *sql.DB, query string) (values []string) {
	rows := testdb.Must(db.QueryContext(t.Context(), query))(t)
	defer rows.Close()
	for rows.Next() {
		var value string
		require.NoError(t, rows.Scan(&value))
		values = append(values, value)
	}
	require.NoError(t, rows.Err())
	return values
}

// without removes one occurrence of each of others.
func without[T comparable](all, others []T) []T {
	all = slices.Clone(all)
	for _, other := range others {
		if i := slices.Index(all, other); i >= 0 {
			all = slices.Delete(all, i, i+1)
		}
	}
	return all
}

// awaitEffects waits for the expected effects, and fails at any other or doubled one.
func (r *rig) awaitEffects() {
	r.Helper()
	r.awaitNone("missing effects", func() []string {
		effects := column(r.T, r.db, "SELECT effect FROM effects")
		require.Empty(r, without(effects, r.wanted), "surplus effects")
		return without(r.wanted, effects)
	})
}

// deadLetters returns the event ids in the poison queue, or under the plugin those of the held messages.
func (r *rig) deadLetters() []string {
	if r.release.hasPlugin {
		return column(r.T, r.db, "SELECT message_key FROM held_messages")
	}
	return r.deadLettersIn(r.config(), poisonTopic)
}

func (r *rig) deadLettersIn(config broker.Config, topic string) (ids []string) {
	queue := testdb.Must(broker.NewPoisonQueue(r.url, config, r.prefix+topic, broker.PoisonOptions{}))(r)
	for letter, err := range queue.List(r.Context(), nil) {
		require.NoError(r, err)
		ids = append(ids, testdb.Must(eventID(letter.Message))(r))
	}
	return ids
}

// awaitDeadLetters also waits for the backlog, or a restart could run the messages again.
func (r *rig) awaitDeadLetters(b batch) {
	r.Helper()
	var ids []string
	for order := range orders {
		ids = append(ids, b.id(order))
	}
	r.awaitNone("backlog", r.backlog)
	r.awaitNone("missing dead letters", func() []string { return without(ids, r.deadLetters()) })
}

// backlog returns the consumer groups of the release that have a backlog.
func (r *rig) backlog() (groups []string) {
	for _, h := range r.release.handlers {
		if r.server.backlog(r.prefix+r.topic, r.prefix+h.group) > 0 {
			groups = append(groups, h.group)
		}
	}
	return groups
}

// stopOnceAllIsAcked stops the service once it has acked everything.
func (r *rig) stopOnceAllIsAcked() {
	r.Helper()
	r.awaitNone("backlog after a stop", func() []string {
		r.awaitEffects()
		r.awaitNone("backlog", r.backlog)
		r.stop()
		left := r.backlog()
		if len(left) > 0 {
			r.start(r.release)
		}
		return left
	})
}

// resendAndWantEachEffectOnce sends the duplicates, stops the service, and checks that nothing is lost, doubled or stranded.
func (r *rig) resendAndWantEachEffectOnce() {
	r.Helper()
	r.awaitEffects()
	r.resend()
	r.stopOnceAllIsAcked()
	r.awaitEffects()
	require.Empty(r, r.deadLetters())
	require.Empty(r, r.server.stranded())
	r.Logf("%d effects exist exactly once", len(r.wanted))
}
