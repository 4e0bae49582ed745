package broker_test

import (
	"context"
	"crypto/rand"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// runBacklogWithCallsAtOnce handles a backlog with duplicates and with events that fail once. The first calls wait
// until atOnce run.
func (s *service) runBacklogWithCallsAtOnce(atOnce int) {
	s.t.Helper()
	duplicates := s.publish(workload{entities: 12, eventsEach: 3})[:6]
	require.NoError(s.t, s.publisher.Publish(s.topic, duplicates...))
	for ofEntity := range slices.Chunk(duplicates, 3) {
		// This event takes effect only after its entity's duplicates have been handled.
		s.publishFor(ofEntity[0].Metadata.Get("entity"))
	}
	s.publish(workload{entities: 8, eventsEach: 2})
	meet := s.blockUntilCallsAtOnce(atOnce)
	var hasFailed atomic.Bool
	s.start(func(msg *message.Message) error {
		if numberOf(msg)%10 == 9 && middleware.Attempt(msg.Context()) == 1 {
			hasFailed.Store(true)
			return errBadData
		}
		return meet(msg)
	})
	s.awaitAllEffects()
	require.True(s.t, hasFailed.Load(), "no event has failed")
}

// requireWarning checks that the option has got one warning, which contains remedy.
func (s *service) requireWarning(remedy string) {
	s.t.Helper()
	warnings := s.log.linesWith("Concurrency")
	require.Len(s.t, warnings, 1)
	require.Contains(s.t, warnings[0], remedy)
}

func TestConcurrencyIsOneLimitOverAllShardsAndGetsNoWarning(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		svc := newService(t, s, setUp{broker: broker.Config{Shards: 2}})
		svc.runBacklogWithCallsAtOnce(concurrency)
		svc.requireCallsAtOnce(concurrency)
		require.Empty(t, svc.log.linesWith("Concurrency"))
	})
}

func TestConcurrencyWorksWithOtherStoresAndWithDecorators(t *testing.T) {
	t.Parallel()
	type traceKey struct{}
	tracing := message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
		msg.SetContext(context.WithValue(msg.Context(), traceKey{}, msg.UUID))
	})
	copying := func(s message.Subscriber) (message.Subscriber, error) { return copier{Subscriber: s}, nil }
	for number, c := range []struct {
		name   string
		driver testdb.Driver
		with   setUp
		limit  int
	}{
		{"MySQL", testdb.MySQL, setUp{}, concurrency},
		{"SQLite", testdb.SQLite, setUp{}, 1},
		{"SQLite with a small pool", testdb.SQLite, setUp{pool: 4}, 1},
		{"two tables", testdb.PGX, setUp{store: []deduplicator.Option{deduplicator.MinimalTables()}}, concurrency},
		{"decorator that adds to the context", testdb.PGX, setUp{decorator: tracing}, concurrency},
		{"decorator that copies", testdb.PGX, setUp{decorator: copying}, concurrency},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			onOneSubscriber(t, number, func(t *testing.T, s server) {
				with := c.with
				with.database = testdb.Create(t, c.driver)
				svc := newService(t, s, with)
				svc.runBacklogWithCallsAtOnce(c.limit)
				svc.requireCallsAtOnce(c.limit)
				require.Empty(t, svc.log.linesWith("Concurrency"))
			})
		})
	}
}

func TestConcurrencyWorksOnASubscriberThatWasDecoratedOutsideTheRouter(t *testing.T) {
	t.Parallel()
	onOneSubscriber(t, watermillKafka, func(t *testing.T, s server) {
		svc := newService(t, s, setUp{})
		svc.subscriber = testdb.Must(message.MessageTransformSubscriberDecorator(func(*message.Message) {})(svc.subscriber))(t)
		svc.runBacklogWithCallsAtOnce(concurrency)
		svc.requireCallsAtOnce(concurrency)
		require.Empty(t, svc.log.linesWith("Concurrency"))
	})
}

// The messages that wait in such a decorator must leave a place for the retry of the one that it has passed on.
func TestConcurrencyDoesNotDeadlockBehindADecoratorThatWaitsForEachAck(t *testing.T) {
	t.Parallel()
	onOneSubscriber(t, watermillAMQP, func(t *testing.T, s server) {
		serial := func(s message.Subscriber) (message.Subscriber, error) {
			return copier{Subscriber: s, oneAtATime: true}, nil
		}
		newService(t, s, setUp{decorator: serial}).runBacklogWithCallsAtOnce(1)
	})
}

// copier delivers copies with the original's context, and passes their acks and nacks on.
type copier struct {
	message.Subscriber
	oneAtATime bool
}

func (c copier) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	originals, err := c.Subscriber.Subscribe(ctx, topic)
	if err != nil {
		return nil, err
	}
	settle := func(original, copied *message.Message) {
		select {
		case <-copied.Acked():
			original.Ack()
		case <-copied.Nacked():
			original.Nack()
		}
	}
	copies := make(chan *message.Message)
	go func() {
		defer close(copies)
		for original := range originals {
			copied := original.Copy()
			copied.SetContext(original.Context())
			if copies <- copied; c.oneAtATime {
				settle(original, copied)
			} else {
				go settle(original, copied)
			}
		}
	}()
	return copies, nil
}

// If an entity's event of the second producer overtook one of the first, that one would be poisoned as fenced.
func TestConcurrencyKeepsTheOrderThatRejectReplayedNeeds(t *testing.T) {
	t.Parallel()
	onOneSubscriber(t, ownKafka, func(t *testing.T, s server) {
		svc := newService(t, s, setUp{deduplication: []middleware.DeduplicationOption{middleware.RejectReplayed()}})
		plain := svc.publisher
		restartProducer := func() {
			svc.publisher = testdb.Must(producer.New(t.Context(), svc.store, "shop"))(t).Publisher(plain, entityOf)
		}
		restartProducer()
		first := svc.publish(workload{entities: concurrency, eventsEach: 3})
		restartProducer()
		for _, msg := range first {
			svc.publishFor(msg.Metadata.Get("entity"))
		}
		svc.publisher = plain
		svc.start(svc.blockUntilCallsAtOnce(concurrency))
		svc.awaitAllEffects()
		svc.requireCallsAtOnce(concurrency)

		restartProducer()
		replayed := svc.publish(workload{entities: concurrency, eventsEach: 1})
		svc.awaitAllEffects()
		testdb.Exec(t, svc.db, "DELETE FROM processed_messages") // Now only its number identifies a replay.
		require.NoError(t, svc.publisher.Publish(svc.topic, replayed...))
		for _, msg := range replayed {
			svc.publishFor(msg.Metadata.Get("entity"))
		}
		svc.awaitAllEffects()
	})
}

func TestConcurrencyOrdersAnEntityWhoseEventsHaveDifferentPartitionKeys(t *testing.T) {
	t.Parallel()
	onOneSubscriber(t, ownAMQP, func(t *testing.T, s server) {
		svc := newService(t, s, setUp{})
		svc.publisher = testdb.Must(message.MessageTransformPublisherDecorator(func(msg *message.Message) {
			msg.Metadata.Set(ordering.PartitionKeyMetadata, msg.UUID)
		})(svc.publisher))(t)
		svc.runBacklogWithCallsAtOnce(concurrency)
		svc.requireCallsAtOnce(concurrency)
	})
}

func TestConcurrencyIsLoweredToWhatASmallPoolAllows(t *testing.T) {
	t.Parallel()
	onOneSubscriber(t, watermillKafka, func(t *testing.T, s server) {
		svc := newService(t, s, setUp{pool: 4})
		svc.runBacklogWithCallsAtOnce(3)
		svc.requireCallsAtOnce(3)
		svc.requireWarning("SetMaxOpenConns")
	})
}

func TestConcurrencyLeavesASmallPrefetchAsItIs(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		const prefetch = 3
		svc := newService(t, server{brokerURL(t, services.AMQP4), watermill}, withPrefetch(prefetch))
		svc.publish(workload{entities: 30, eventsEach: 1})
		svc.start(svc.blockUntilCallsAtOnce(prefetch))
		svc.awaitAllEffects()
		svc.requireCallsAtOnce(prefetch)
	})
}

func withPrefetch(n int) setUp {
	return setUp{broker: broker.Config{
		RabbitMQ:      func(c *amqpshard.Config) { c.Prefetch = n },
		WatermillAMQP: func(c *amqp.Config) { c.Consume.Qos.PrefetchCount = n },
	}}
}

func (s *service) kafkaConfig() kafka.SubscriberConfig {
	config := kafkashard.SubscriberConfig(strings.Split(services.Value(s.t, services.Kafka), ","), s.setUp.broker.Group)
	config.InitializeTopicDetails = &sarama.TopicDetail{
		NumPartitions: 1, ReplicationFactor: 1, ConfigEntries: map[string]*string{"retention.ms": new("-1")},
	}
	return config
}

func TestConcurrencyThatCannotWorkChangesNothingAndWarnsOnce(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, remedy string
		open         func(t *testing.T) *service
	}{
		{"watermill-amqp's default prefetch", "PrefetchCount", func(t *testing.T) *service {
			unchanged := broker.Config{WatermillAMQP: func(*amqp.Config) {}}
			return newService(t, server{brokerURL(t, services.AMQP4), watermillClients}, setUp{broker: unchanged})
		}},
		{"amqpshard with a prefetch of 1", "Config.Prefetch", func(t *testing.T) *service {
			return newService(t, server{url: brokerURL(t, services.AMQP4)}, withPrefetch(1))
		}},
		{"queue without a single active consumer", "single active consumer", func(t *testing.T) *service {
			return onExistingQueue(t, existingQueue{readWithAMQPShard: true})
		}},
		{"queue with a delivery limit", "limit", func(t *testing.T) *service {
			limited := amqp091.Table{"x-queue-type": "quorum", "x-single-active-consumer": true, "x-delivery-limit": 5}
			return onExistingQueue(t, existingQueue{arguments: limited, readWithAMQPShard: true})
		}},
		{"watermill-amqp's subscriber", "NewWatermillSubscriber", func(t *testing.T) *service {
			return onExistingQueue(t, existingQueue{readWithAMQPShard: false})
		}},
		{"watermill-kafka's subscriber", "NewWatermillSubscriber", func(t *testing.T) *service {
			svc := newService(t, server{url: kafkaURL(t)}, setUp{})
			svc.subscriber = brokers.Open(kafka.NewSubscriber(svc.kafkaConfig(), svc.log))(t)
			return svc
		}},
		{"sqlshard", "sqlshard", func(t *testing.T) *service {
			svc := newServiceWithoutClients(t, "orders", setUp{})
			config := sqlshard.Config{DB: testdb.Open(t, testdb.PGX), Group: "stock", Shards: 1, Key: entityOf}
			subscriber := brokers.Open(sqlshard.NewSubscriber(config, svc.log))(t)
			require.NoError(t, subscriber.SubscribeInitialize(svc.topic))
			svc.publisher, svc.subscriber = brokers.Open(sqlshard.NewPublisher(config, svc.log))(t), subscriber
			return svc
		}},
		{"no failure handling on Kafka", "NewFailureHandling", func(t *testing.T) *service {
			return newService(t, server{url: kafkaURL(t)}, setUp{withoutFailureHandling: true})
		}},
		{"no failure handling on RabbitMQ", "NewFailureHandling", func(t *testing.T) *service {
			return newService(t, server{brokerURL(t, services.AMQP4), watermillClients}, setUp{withoutFailureHandling: true})
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			svc := c.open(t)
			svc.publish(workload{entities: 10, eventsEach: 2})
			svc.start(func(*message.Message) error {
				time.Sleep(5 * time.Millisecond) // so that concurrent calls would overlap
				return nil
			})
			svc.awaitAllEffects()
			require.Equal(t, 1, svc.running.highest())
			testdb.Want(t, svc.db, 0, "SELECT COUNT(*) FROM effects WHERE call_number <> event + 1")
			svc.requireWarning(c.remedy)
			require.Contains(t, []int64{1, lanes}, svc.log.maxParallel.Load(), "the limit without the option")
		})
	}
}

type existingQueue struct {
	arguments         amqp091.Table
	readWithAMQPShard bool // Otherwise watermill-amqp's subscriber reads it.
}

// onExistingQueue returns a service on a queue that watermill-amqp has declared.
func onExistingQueue(t *testing.T, queue existingQueue) *service {
	url, svc := brokerURL(t, services.AMQP4), newServiceWithoutClients(t, "test."+rand.Text(), setUp{})
	channel := testdb.Must(brokers.Open(amqp091.Dial(url))(t).Channel())(t)
	t.Cleanup(func() {
		testdb.Must(channel.QueueDelete(svc.topic, false, false, false))(t)
		testdb.Must(channel.QueueDelete(svc.topic+".poison", false, false, false))(t)
	})
	config := amqp.NewDurableQueueConfig(url)
	config.Queue.Arguments, config.Consume.Qos.PrefetchCount, config.Publish.ConfirmDelivery = queue.arguments, 100, true
	stock := brokers.Open(amqp.NewSubscriber(config, svc.log))(t)
	require.NoError(t, stock.SubscribeInitialize(svc.topic))
	svc.publisher, svc.subscriber = brokers.Open(amqp.NewPublisher(config, svc.log))(t), stock
	if queue.readWithAMQPShard {
		svc.subscriber = brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, svc.log))(t)
	}
	return svc
}
