package recipes

import (
	"database/sql"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

var (
	eventID    = deduplicator.FromMetadata("event_id")
	errPlanned = errors.New("planned")
)

// service has a schema on PostgreSQL, which also serves as its broker: one shard for each topic.
type service struct {
	*testing.T
	database   *testdb.Database
	db         *sql.DB
	router     *message.Router
	publisher  message.Publisher
	subscriber *sqlshard.Subscriber
	store      func() *deduplicator.Store // opens it with the default options, at the first call
}

// newService runs the statements that create the service's own tables.
func newService(t *testing.T, statements ...string) *service {
	t.Helper()
	s := &service{T: t, database: testdb.Create(t, testdb.PGX)}
	s.db = testdb.Must(openPostgreSQL(s.database.DSN))(t)
	s.db.SetMaxIdleConns(2) // Many tests share the server.
	t.Cleanup(func() { testdb.NoError(t, s.db.Close()) })
	for _, statement := range statements {
		testdb.Exec(t, s.db, statement)
	}
	s.store = sync.OnceValue(func() *deduplicator.Store { return testdb.Must(deduplicator.Open(t.Context(), s.db))(t) })
	s.connect()
	return s
}

// connect gives the service a new router, publisher and subscriber, as after a restart.
func (s *service) connect() {
	s.Helper()
	config := sqlshard.Config{
		DB: s.database.Open(s), Group: "shop", Shards: 1, PollInterval: 20 * time.Millisecond,
		Key: func(*message.Message) (string, error) { return "all", nil },
	}
	publisher := testdb.Must(sqlshard.NewPublisher(config, nil))(s)
	s.Cleanup(func() { _ = publisher.Close() })
	s.publisher, s.subscriber = publisher, testdb.Must(sqlshard.NewSubscriber(config, nil))(s)
	s.router = testdb.Must(message.NewRouter(message.RouterConfig{}, logs.ToTest(s)))(s)
}

// protection adds deduplication by key to the service's router.
type protection func(s *service, key deduplicator.KeyFunc)

// inEachMode runs test under the plugin, in transaction groups and under the plain middleware.
func inEachMode(t *testing.T, test func(t *testing.T, protect protection)) {
	t.Helper()
	plugin := func(options ...middleware.Option) protection {
		return func(s *service, key deduplicator.KeyFunc) {
			s.router.AddPlugin(middleware.Deduplicate(s.store(), key, options...))
		}
	}
	for name, protect := range map[string]protection{
		"plugin": plugin(),
		"groups": plugin(middleware.Groups(50)),
		"plain": func(s *service, key deduplicator.KeyFunc) {
			s.router.AddMiddleware(deduplicationWithOutbox(s.router, s.store(), key, s.publisher))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, protect)
		})
	}
}

// handle adds a handler for the topic of its own name.
func (s *service) handle(name string, handler message.NoPublishHandlerFunc) {
	s.router.AddConsumerHandler(name, name, s.subscriber, handler)
}

func (s *service) run() (stop func()) { return routers.Run(s, s.router) }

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
	s.await("1", "SELECT COUNT(*) FROM sqlshard_groups JOIN sqlshard_shards USING (topic, shard) "+
		"WHERE acked_offset = last_offset AND topic = '"+topic+"'")
}

// awaitPublished waits until the topic has received count messages in all.
func (s *service) awaitPublished(topic string, count int) {
	s.Helper()
	testdb.Await(s, s.db, count, "SELECT COALESCE(SUM(last_offset), 0) FROM sqlshard_shards WHERE topic = '"+topic+"'")
}

// await waits until query selects want.
func (s *service) await(want, query string) {
	s.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		var got sql.NullString
		err := s.db.QueryRowContext(s.Context(), query).Scan(&got)
		if err == nil && got.String == want {
			return
		}
		if time.Now().After(deadline) {
			s.Fatalf("%s is %q (%v), want %q", query, got.String, err, want)
		}
	}
}

func (s *service) awaitHeld(reasons string) {
	s.Helper()
	s.await(reasons, "SELECT string_agg(reason, ' ' ORDER BY id) FROM held_messages")
}

// The table of [reserve], and its rows in the order of writing.
const (
	createReservations = "CREATE TABLE reservations (item text, number serial)"
	selectReservations = "SELECT string_agg(item, ' ' ORDER BY number) FROM reservations"
)

// event returns a message with a new UUID. Fields are pairs of a name and a value.
func event(id, payload string, fields ...string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
	msg.Metadata.Set("event_id", id)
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
