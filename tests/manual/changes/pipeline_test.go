package changes_test

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// protection is what a consumer has besides deduplication.
type protection string

const (
	withoutStaleRejection protection = "without stale rejection"
	withStaleRejection    protection = "with stale rejection"
	withKeepOrder         protection = "KeepOrder" // under the plugin
	withSequence          protection = "Sequence"  // under the plugin
)

func (p protection) needsPlugin() bool { return p == withKeepOrder || p == withSequence }

// consumer is a service with one handler, which adds a row to its table orders for each event.
type consumer struct {
	group, topic string
	protection   protection
	invoice      func(*message.Message) *message.Message // makes the handler's output, if it has one
	pausesOutbox bool

	database *testdb.Database
	db       *sql.DB
}

func (c consumer) poisonTopic() string { return c.topic + "." + c.group + ".poison" }

func derivedInvoice(msg *message.Message) *message.Message {
	invoice := message.NewMessage(ledger.KeyFor(msg.Context(), "invoice"), msg.Payload)
	invoice.Metadata.Set("event_id", invoice.UUID)
	return invoice
}

// published is an event that the producer has kept.
type published struct {
	event
	at time.Time
}

// pipeline is a producer of orders, the service stock that reads them, and the service mail that reads stock's outputs.
type pipeline struct {
	*rig
	stock, mail consumer

	log      []published
	versions history // that the producer has published
}

// history has the versions of each order, in the order in which they were published or took effect.
type history map[string][]int

func (h history) newest(order string) int { return slices.Max(append([]int{0}, h[order]...)) }

// newPipeline starts both services. The rig's instances are those of stock.
func newPipeline(r *rig, ofStock, ofMail protection) *pipeline {
	p := &pipeline{rig: r, versions: history{}}
	p.stock = p.newConsumer(r.database, "stock", "orders", ofStock)
	p.stock.invoice = derivedInvoice
	p.mail = p.newConsumer(testdb.Create(r, r.database.Driver), "mail", "invoices", ofMail)
	p.run(p.mail)
	p.startStock()
	return p
}

func (p *pipeline) newConsumer(database *testdb.Database, group, topic string, protection protection) consumer {
	c := consumer{group: group, topic: topic, protection: protection, database: database, db: database.Open(p)}
	testdb.Exec(p, c.db, "CREATE TABLE orders (turn serial, id varchar(20), version int)")
	return c
}

func (p *pipeline) startStock() { p.running = append(p.running, p.run(p.stock)) }

// These are the arguments of [pipeline.restartStock].
const outboxPaused, outboxRunning = true, false

// restartStock stops stock, and starts it with or without its relay.
func (p *pipeline) restartStock(pausesOutbox bool) {
	p.stop()
	p.stock.pausesOutbox = pausesOutbox
	p.startStock()
}

func (p *pipeline) configOf(c consumer) broker.Config {
	return broker.Config{Group: p.prefix + c.group, Key: orderID, Shards: shards, Kafka: shortenRebalances}
}

// run starts an instance, and waits until it is ready.
func (p *pipeline) run(c consumer) (stop func()) {
	p.Helper()
	publisher, subscriber, err := broker.Open(p.url, p.configOf(c), nil)
	require.NoError(p, err)
	db := c.database.Open(p)
	store, router := teststore.Open(p, db), message.NewDefaultRouter(logs.ToTest(p))
	p.protect(c, router, store, publisher, subscriber)

	insert := core.StoreOf(store).Database().Bind("INSERT INTO orders (id, version) VALUES (?, ?)")
	router.AddHandler(c.group+"-status", p.prefix+c.topic, subscriber, p.prefix+"invoices", publisher,
		func(msg *message.Message) (outputs []*message.Message, err error) {
			var e event
			if err := json.Unmarshal(msg.Payload, &e); err != nil {
				return nil, err
			}
			if c.invoice != nil {
				outputs = append(outputs, c.invoice(msg))
			}
			_, err = middleware.Tx(msg.Context()).ExecContext(msg.Context(), insert, e.OrderID, e.Version)
			return outputs, err
		})

	stopRouter := routers.Run(p, router)
	stop = sync.OnceFunc(func() {
		stopRouter()
		assert.NoError(p, errors.Join(subscriber.Close(), publisher.Close(), db.Close()))
	})
	p.Cleanup(stop)
	require.Eventually(p, func() bool { return subscriber.Ready(p.Context()) == nil }, patience, 50*time.Millisecond)
	return stop
}

func (p *pipeline) protect(
	c consumer, router *message.Router, store *deduplicator.Store, publisher message.Publisher, subscriber message.Subscriber,
) {
	key, version := deduplicator.FromMetadata("event_id"), ordering.VersionFromJSON("Version")
	if c.protection.needsPlugin() {
		order := middleware.KeepOrder(orderID)
		if c.protection == withSequence {
			order = middleware.Sequence(orderID, version)
		}
		router.AddPlugin(middleware.Deduplicate(store, key, order))
		return
	}
	outbox, logged := deduplicator.NewOutbox(store, publisher), middleware.Logger(router.Logger())
	if !c.pausesOutbox {
		router.AddPlugin(outbox.Plugin)
	}
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(store, publisher, subscriber, p.prefix+c.poisonTopic(), logged))(p),
		testdb.Must(middleware.NewPartitioning(orderID, middleware.Concurrency(4), logged))(p),
		testdb.Must(middleware.NewDeduplication(store, key, middleware.Outbox(outbox), logged))(p),
	)
	if c.protection == withStaleRejection {
		router.AddMiddleware(testdb.Must(middleware.NewStaleRejection(store, orderID, version, logged))(p))
	}
}

// allOrders returns the ids of the orders.
func allOrders() (ids []string) {
	for order := range orders {
		ids = append(ids, fmt.Sprint(order))
	}
	return ids
}

// change publishes the next version of each given order.
func (p *pipeline) change(ids ...string) {
	for _, order := range ids {
		p.publishVersion(order, p.versions.newest(order)+1)
	}
}

func (p *pipeline) changeAll() { p.change(allOrders()...) }

// publishVersion publishes an event with a new id.
func (p *pipeline) publishVersion(order string, version int) {
	e := event{EventID: watermill.NewUUID(), OrderID: order, Version: version}
	p.log, p.versions[order] = append(p.log, published{e, time.Now()}), append(p.versions[order], version)
	p.publishEvent(e)
}

func (p *pipeline) publishEvent(e event) {
	msg := message.NewMessage(watermill.NewUUID(), testdb.Must(json.Marshal(e))(p))
	msg.Metadata.Set("event_id", e.EventID)
	require.NoError(p, p.producer.Publish(p.prefix+"orders", msg))
}

// since returns the events that were published from a time on.
func (p *pipeline) since(start time.Time) (events []event) {
	for _, e := range p.log {
		if !e.at.Before(start) {
			events = append(events, e.event)
		}
	}
	return events
}

func (p *pipeline) resendSince(start time.Time) {
	for _, e := range p.since(start) {
		p.publishEvent(e)
	}
}

// applied returns the events that have taken effect in a consumer.
func (p *pipeline) applied(c consumer) history {
	h := history{}
	rows, err := c.db.QueryContext(p.Context(), "SELECT id, version FROM orders ORDER BY turn")
	require.NoError(p, sqldb.EachRow(rows, err, func() error {
		var e event
		err := rows.Scan(&e.OrderID, &e.Version)
		h[e.OrderID] = append(h[e.OrderID], e.Version)
		return err
	}))
	return h
}

// awaitNewest waits until the newest event of each given order has taken effect in one of the consumers.
func (p *pipeline) awaitNewest(ids []string, consumers ...consumer) {
	p.Helper()
	p.awaitNone("orders without their newest event in "+consumers[0].group, func() []string {
		missing := slices.Clone(ids)
		for _, c := range consumers {
			h := p.applied(c)
			missing = slices.DeleteFunc(missing, func(order string) bool { return h.newest(order) == p.versions.newest(order) })
		}
		return missing
	})
}

// deliver changes each order, and waits until mail has the outputs. Both services have then passed all earlier messages.
func (p *pipeline) deliver() {
	p.Helper()
	p.changeAll()
	p.awaitNewest(allOrders(), p.stock)
	p.awaitNewest(allOrders(), p.mail)
}

// wantNoFailures checks that the consumers have neither dead letters nor held messages.
func (p *pipeline) wantNoFailures(consumers ...consumer) {
	p.Helper()
	for _, c := range consumers {
		testdb.Await(p, c.db, 0, "SELECT COUNT(*) FROM held_messages")
		if !c.protection.needsPlugin() {
			require.Empty(p, p.deadLettersIn(p.configOf(c), c.poisonTopic()), "dead letters of %s", c.group)
		}
	}
}
