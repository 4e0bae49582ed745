// Package handover_test restarts and rebalances a service whose events wait for an API. The service has kept one of its
// own middlewares before NewFailureHandling, and that middleware gets an error whenever a shard is handed over.
package handover_test

import (
	"database/sql"
	"flag"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stockamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Each shard has some of the entities. An entity's first event waits, and the other two are queued behind it.
const shards, entities, eventsOfEntity = 2, 20, 3

const group = "stock"

var byEntity = ordering.FromMetadata("entity")

func TestMain(m *testing.M) {
	_ = flag.Set("test.parallel", "6") // The tests mostly wait. The command line still overrides this.
	m.Run()
}

func TestWaitingEventsTakeEffectOnceAndInOrder(t *testing.T) {
	short := []string{
		"amqpshard/swallows/concurrent", "watermill-amqp/retries/serial", "kafkashard/cleans up/concurrent",
		"watermill-kafka/swallows/serial", "sqlshard/swallows/concurrent",
	}
	for subscriber, source := range map[string]source{
		"amqpshard":       {server: services.AMQP4},
		"watermill-amqp":  {server: services.AMQP4, usesWatermill: true},
		"kafkashard":      {server: services.Kafka},
		"watermill-kafka": {server: services.Kafka, usesWatermill: true},
		"sqlshard":        {server: services.Postgres},
	} {
		for does, own := range map[string]habit{"swallows": swallows, "retries": retries, "cleans up": cleansUp} {
			for mode, isConcurrent := range map[string]bool{"concurrent": true, "serial": false} {
				if name := subscriber + "/" + does + "/" + mode; need.Long() || slices.Contains(short, name) {
					t.Run(name, func(t *testing.T) {
						t.Parallel()
						(&service{T: t, source: source, own: own, isConcurrent: isConcurrent}).run()
					})
				}
			}
		}
	}
}

// habit is the service's own middleware.
type habit func(s *service, next message.HandlerFunc, msg *message.Message) error

func swallows(_ *service, next message.HandlerFunc, msg *message.Message) error {
	_, _ = next(msg.CopyWithContext())
	return nil
}

// retries gives up after three tries, and then acks the message.
func retries(_ *service, next message.HandlerFunc, msg *message.Message) (err error) {
	defer msg.Ack()
	for range 3 {
		if _, err = next(msg); err == nil || !async.Pause(msg.Context(), 20*time.Millisecond) {
			break
		}
	}
	return err
}

// cleansUp drops the events that any instance has seen, and forgets one after an error. That takes a while, and needs the
// message's context, so the shard's next owner must not begin before it has returned.
func cleansUp(s *service, next message.HandlerFunc, msg *message.Message) error {
	if _, isSeen := s.seen.LoadOrStore(msg.UUID, true); isSeen {
		return nil
	}
	_, err := next(msg)
	if err != nil && async.Pause(msg.Context(), 100*time.Millisecond) {
		s.seen.Delete(msg.UUID)
	}
	return err
}

type source struct {
	server        services.Name
	usesWatermill bool
}

// service is what all instances share.
type service struct {
	*testing.T
	source
	own          habit
	isConcurrent bool // Otherwise it has no NewPartitioning.

	address, topic string
	db             *sql.DB
	store          *deduplicator.Store
	apiIsBack      chan struct{}
	seen           sync.Map
}

func (s *service) run() {
	rounds := 1
	if need.Long() {
		rounds = 10
	}
	s.prepare()
	stop := s.start()
	for range rounds {
		stopSecond := func() {}
		if s.server != services.Postgres { // sqlshard moves no shard whose message is in flight.
			stopSecond = s.start()
		}
		stop()
		stopSecond()
		stop = s.start()
	}
	close(s.apiIsBack)
	testdb.Await(s, s.db, entities, fmt.Sprint("SELECT COUNT(DISTINCT entity) FROM effects WHERE n = '", eventsOfEntity, "'"))
	stop()
	testdb.Want(s, s.db, entities, `SELECT COUNT(*) FROM
		(SELECT string_agg(n, ',' ORDER BY id) AS applied FROM effects GROUP BY entity) e WHERE applied = '1,2,3'`)
}

// prepare creates the tables and the topic, and publishes all events.
func (s *service) prepare() {
	s.address, s.topic, s.apiIsBack = services.Value(s, s.server), "handover-"+watermill.NewShortUUID(), make(chan struct{})
	s.db = testdb.Open(s, testdb.PGX)
	s.db.SetMaxOpenConns(8)
	s.db.SetMaxIdleConns(8)
	s.store = testdb.Must(deduplicator.Open(s.Context(), s.db))(s)
	testdb.Exec(s, s.db, "CREATE TABLE effects (id serial, entity text, n text)")
	switch s.server {
	case services.Kafka:
		s.address = "kafka://" + s.address
	case services.AMQP4:
		s.Cleanup(func() { rabbitmq.Drop(s, s.address, s.topic, shards, group) })
	}
	publisher, subscriber := s.open()
	require.NoError(s, subscriber.(message.SubscribeInitializer).SubscribeInitialize(s.topic))
	for entity := range entities {
		require.NoError(s, publisher.Publish(s.topic, brokers.Series(strconv.Itoa(entity), eventsOfEntity)...))
	}
}

func (s *service) open() (message.Publisher, message.Subscriber) {
	if s.server == services.Postgres {
		config := sqlshard.Config{DB: s.db, Group: group, Shards: shards, Key: byEntity}
		return brokers.Open(sqlshard.NewPublisher(config, nil))(s), brokers.Open(sqlshard.NewSubscriber(config, nil))(s)
	}
	config := broker.Config{WatermillClients: s.usesWatermill, Group: group, Shards: shards, Key: byEntity}
	if s.server == services.Kafka {
		config.Group = s.topic // The cases must not rebalance each other.
	} else if s.usesWatermill {
		config.WatermillAMQP = func(c *stockamqp.Config) { c.Consume.Qos.PrefetchCount = 100 }
	}
	publisher, subscriber, err := broker.Open(s.address, config, nil)
	return brokers.Open(publisher, err)(s), brokers.Open(subscriber, err)(s)
}

// start runs another instance, and returns when one of its events waits.
func (s *service) start() (stop func()) {
	publisher, subscriber := s.open()
	router, quiet := message.NewDefaultRouter(watermill.NopLogger{}), middleware.Logger(watermill.NopLogger{})
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) { return nil, s.own(s, next, msg) }
	})
	router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(s.store, publisher, nil, s.topic+".poison", quiet))(s))
	if s.isConcurrent {
		router.AddMiddleware(testdb.Must(middleware.NewPartitioning(byEntity, middleware.Concurrency(4), quiet))(s))
	}
	byUUID := func(msg *message.Message) (string, error) { return msg.UUID, nil }
	router.AddMiddleware(testdb.Must(middleware.NewDeduplication(s.store, byUUID, quiet))(s))

	waits := make(chan struct{})
	noteWait := sync.OnceFunc(func() { close(waits) })
	router.AddConsumerHandler("stock", s.topic, subscriber, func(msg *message.Message) error {
		ctx, n := msg.Context(), string(msg.Payload)
		if n == "1" && !async.IsClosed(s.apiIsBack) { // A later event that overtakes this one takes effect at once.
			noteWait()
			return deduplicator.ErrUnavailable
		}
		_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO effects (entity, n) VALUES ($1, $2)", msg.Metadata["entity"], n)
		return err
	})
	stopRouter := routers.Run(s, router)
	brokers.Await(s, waits, "the new instance gets a waiting event")
	return func() {
		stopRouter()
		assert.NoError(s, subscriber.Close())
		assert.NoError(s, publisher.Close())
	}
}
