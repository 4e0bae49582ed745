package recipes

import (
	"database/sql"
	"encoding/json"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var (
	eventID          = deduplicator.FromMetadata("event_id")
	producersVersion = ordering.VersionFromMetadata("version")
	errPlanned       = errors.New("planned")
)

// service is the README's service, with its own schema on PostgreSQL. It receives every message twice, and under
// NewFailureHandling each first attempt fails. A dead letter or a warning fails the test, unless the test awaits it.
type service struct {
	*testing.T
	database   *testdb.Database
	db         *sql.DB
	store      func() *deduplicator.Store // opens it with the default options, at the first call
	broker     testBroker
	router     *message.Router
	publisher  message.Publisher
	subscriber shardSubscriber
	outbox     *deduplicator.Outbox // set by a protection

	log                 *serviceLog
	traffic             *traffic
	expectedWarnings    []string
	expectedDeadLetters int
}

// newService uses RabbitMQ. It runs the statements that create the service's own tables.
func newService(t *testing.T, statements ...string) *service {
	t.Helper()
	return newServiceOn(t, rabbitMQ(t), statements...)
}

// newSQLService uses its own schema as the broker. That suits the plugin, but not the middlewares' Concurrency.
func newSQLService(t *testing.T, statements ...string) *service {
	t.Helper()
	return newServiceOn(t, testBroker{}, statements...)
}

func newServiceOn(t *testing.T, broker testBroker, statements ...string) *service {
	t.Helper()
	s := &service{T: t, database: testdb.Create(t, testdb.PGX), broker: broker, log: newServiceLog(), traffic: newTraffic()}
	t.Cleanup(s.failIfUnexpected)
	s.db = testdb.Must(openPostgreSQL(s.database.DSN))(t)
	t.Cleanup(func() { testdb.NoError(t, s.db.Close()) })
	s.exec(statements...)
	s.store = sync.OnceValue(func() *deduplicator.Store { return testdb.Must(deduplicator.Open(t.Context(), s.db))(t) })
	s.connect()
	return s
}

func (s *service) exec(statements ...string) {
	s.Helper()
	for _, statement := range statements {
		testdb.Exec(s, s.db, statement)
	}
}

// useStore replaces the store that has the default options.
func (s *service) useStore(store *deduplicator.Store, err error) {
	s.Helper()
	require.NoError(s, err)
	s.store = func() *deduplicator.Store { return store }
}

// connect gives the service a new router, publisher and subscriber, as after a restart.
func (s *service) connect() {
	s.Helper()
	s.publisher, s.subscriber = s.openClients("stock")
	s.router = message.NewDefaultRouter(s.log)
	s.router.AddMiddleware(s.traffic.recordHandled)
}

// protect adds the README's middlewares, and an outbox. The options are for the deduplication.
func (s *service) protect(options ...middleware.DeduplicationOption) {
	s.protectBy(eventID, options...)
}

func (s *service) protectBy(key deduplicator.KeyFunc, options ...middleware.DeduplicationOption) {
	s.Helper()
	s.outbox = addOutbox(s.router, s.store(), s.publisher)
	options = append(options, middleware.Outbox(s.outbox), middleware.Logger(s.log))
	s.addMiddlewares(testdb.Must(middleware.NewDeduplication(s.store(), key, options...))(s))
}

// addMiddlewares adds the README's middlewares, with the given deduplication.
func (s *service) addMiddlewares(deduplication message.HandlerMiddleware) {
	s.Helper()
	log := middleware.Logger(s.log)
	s.router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(s.store(), s.publisher, s.subscriber, "orders.stock.poison", log))(s),
		testdb.Must(middleware.NewPartitioning(orderID, middleware.Concurrency(16), log))(s),
		deduplication,
	)
}

// protectWith adds a recipe's middlewares in place of the README's.
func (s *service) protectWith(recipe func(*message.Router, *deduplicator.Store, message.Publisher, message.Subscriber)) {
	store := s.store()
	s.setUp(func() { recipe(s.router, store, s.publisher, s.subscriber) })
}

// The README's table, and the statuses in it.
const (
	createOrders   = "CREATE TABLE orders (id text PRIMARY KEY, status text)"
	selectStatuses = "SELECT string_agg(id || ':' || status, ' ' ORDER BY id) FROM orders"
)

// addStatusHandler adds the README's handler of the topic "orders", with its stale rejection.
func (s *service) addStatusHandler() {
	s.Helper()
	status := s.router.AddConsumerHandler("stock-status", "orders", s.subscriber, func(msg *message.Message) error {
		var o order
		if err := json.Unmarshal(msg.Payload, &o); err != nil {
			return middleware.Permanent(err)
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO orders (id, status) VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = $2", o.ID, o.Status)
		return err
	})
	status.AddMiddleware(s.staleRejection(orderID, producersVersion))
}

func (s *service) staleRejection(entity deduplicator.KeyFunc, version ordering.VersionFunc) message.HandlerMiddleware {
	s.Helper()
	return testdb.Must(middleware.NewStaleRejection(s.store(), entity, version, middleware.Logger(s.log)))(s)
}

// statusEvent returns an event like those of the README's producer.
func statusEvent(id, version, status string) *message.Message {
	return event(id+"-"+version, string(must(json.Marshal(order{ID: id, Status: status}))), "order_id", id, "version", version)
}

// protection adds deduplication by key, and an outbox, to the service's router.
type protection func(s *service, key deduplicator.KeyFunc)

func withMiddlewares(s *service, key deduplicator.KeyFunc) { s.protectBy(key) }

func withPlugin(options ...middleware.PluginOption) protection {
	return func(s *service, key deduplicator.KeyFunc) {
		s.outbox = addOutbox(s.router, s.store(), s.publisher)
		s.router.AddPlugin(middleware.Deduplicate(s.store(), key, append(options, middleware.AnyOrder())...))
	}
}

// inEachMode runs test under the README's middlewares, under the plugin, and in transaction groups.
func inEachMode(t *testing.T, test func(s *service, protect protection)) {
	t.Helper()
	inParallel(t, "middlewares", func(t *testing.T) { test(newService(t), withMiddlewares) })
	inParallel(t, "plugin", func(t *testing.T) { test(newSQLService(t), withPlugin()) })
	inParallel(t, "groups", func(t *testing.T) { test(newSQLService(t), withPlugin(middleware.Groups(50))) })
}

// onEachBroker is for a recipe that publishes.
func onEachBroker(t *testing.T, test func(s *service)) {
	t.Helper()
	inParallel(t, "RabbitMQ", func(t *testing.T) { test(newService(t)) })
	inParallel(t, "Kafka", func(t *testing.T) { test(newServiceOn(t, kafka(t))) })
}

func inEachModeAndOnEachBroker(t *testing.T, test func(s *service, protect protection)) {
	t.Helper()
	inEachMode(t, test)
	inParallel(t, "middlewares on Kafka", func(t *testing.T) { test(newServiceOn(t, kafka(t)), withMiddlewares) })
}

func inParallel(t *testing.T, name string, test func(t *testing.T)) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		test(t)
	})
}

// addHandler adds a handler for the topic of its own name.
func (s *service) addHandler(name string, handler message.NoPublishHandlerFunc) *message.Handler {
	return s.router.AddConsumerHandler(name, name, s.subscriber, handler)
}

// run starts the router, with [failFirstAttempt] as its last middleware.
func (s *service) run() (stop func()) {
	s.router.AddMiddleware(failFirstAttempt)
	return routers.Run(s, s.router)
}

// failFirstAttempt fails each message once, after its handler's writes. It does nothing outside the transaction, where
// the plugin runs it: use [failingOnce] there.
func failFirstAttempt(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		// middleware.TxFrom would count as the handler's use of the transaction, and hide a warning.
		mustFail := txscope.From(msg.Context()) != nil && middleware.Attempt(msg.Context()) == 1
		outputs, err := next(msg)
		if err == nil && mustFail {
			err = errPlanned
		}
		return outputs, err
	}
}

// publish sends messages together, so that they can share a transaction group.
func (s *service) publish(topic string, messages ...*message.Message) {
	s.Helper()
	testdb.NoError(s, s.publisher.Publish(topic, messages...))
}

// deliver publishes messages, and waits until all messages of the topic are acked.
func (s *service) deliver(topic string, messages ...*message.Message) {
	s.Helper()
	s.publish(topic, messages...)
	s.awaitAcks(topic)
}

func (s *service) awaitAcks(topic string) {
	s.Helper()
	if s.broker.url != "" {
		s.eventually(func(t *assert.CollectT) { assert.True(t, s.traffic.isHandled(topic), "%s is handled", topic) })
		return
	}
	s.awaitValue("true", "SELECT bool_and(acked_offset = last_offset) FROM sqlshard_groups "+
		"JOIN sqlshard_shards USING (topic, shard) WHERE topic = '"+topic+"'")
}

// awaitPublished waits until the topic has received count messages, besides the rig's duplicates. A slow outbox can add more.
func (s *service) awaitPublished(topic string, count int) {
	s.Helper()
	s.eventually(func(t *assert.CollectT) { assert.GreaterOrEqual(t, s.traffic.countPublished(topic), count, topic) })
}

// awaitReceived waits until count messages have been published to the topic, and they and their duplicates are acked.
func (s *service) awaitReceived(topic string, count int) {
	s.Helper()
	s.awaitPublished(topic, count)
	s.awaitAcks(topic)
}

// awaitValue waits until query selects want.
func (s *service) awaitValue(want, query string) {
	s.Helper()
	s.eventually(func(t *assert.CollectT) {
		var got sql.NullString
		require.NoError(t, s.db.QueryRowContext(s.Context(), query).Scan(&got))
		assert.Equal(t, want, got.String, query)
	})
}

func (s *service) eventually(check func(t *assert.CollectT)) {
	s.Helper()
	require.EventuallyWithT(s, check, time.Minute, 20*time.Millisecond)
}

// The table of [reserve], and its rows in the order of writing.
const (
	createReservations = "CREATE TABLE reservations (item text, number serial)"
	selectReservations = "SELECT string_agg(item, ' ' ORDER BY number) FROM reservations"
)

// These leave an argument of [event] empty.
const noID, noPayload = "", ""

// event returns a message with a new UUID, by default of order 7. Fields are pairs of a name and a value.
func event(id, payload string, fields ...string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
	msg.Metadata = message.Metadata{"event_id": id, "order_id": "7"}
	for i := 0; i < len(fields); i += 2 {
		msg.Metadata.Set(fields[i], fields[i+1])
	}
	return msg
}

// failingOnce makes the first call of handler fail after its writes.
func failingOnce(handler message.NoPublishHandlerFunc) message.NoPublishHandlerFunc {
	var first sync.Once
	return func(msg *message.Message) error {
		err := handler(msg)
		first.Do(func() { err = errors.Join(err, errPlanned) })
		return err
	}
}
