//go:build unix

package bench_test

import (
	"context"
	"database/sql"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// BenchmarkHungCall counts how many of 12,000 messages of other keys pass one hung call in a single shard, under
// Concurrency(8) on PostgreSQL. It stops counting when none has passed for 5 s.
func BenchmarkHungCall(b *testing.B) {
	run := func(name string, open func(*testing.B) (*topic, message.Subscriber)) {
		b.Run(name, func(b *testing.B) {
			from, subscriber := open(b)
			passHungCall(b, from, subscriber)
		})
	}
	run("kafka", openKafkaShard)
	run("watermill-kafka", func(b *testing.B) (*topic, message.Subscriber) {
		from, settings := newKafkaTopic(b, 1), kafka.DefaultSaramaSubscriberConfig()
		settings.Consumer.Offsets.Initial = sarama.OffsetOldest
		config := kafka.SubscriberConfig{
			Brokers: from.address.Kafka, ConsumerGroup: from.address.Name, OverwriteSaramaConfig: settings,
			Unmarshaler: kafka.DefaultMarshaler{},
		}
		return from, testdb.Must(kafkashard.NewWatermillSubscriber(config, kafkashard.WatermillOptions{}, nil))(b)
	})
	run("rabbitmq", func(b *testing.B) (*topic, message.Subscriber) {
		config := amqpshard.Config{URLs: []string{services.Value(b, services.AMQP4)}, Group: workload.AMQPGroup, Shards: 1}
		subscriber := testdb.Must(amqpshard.NewSubscriber(config, nil))(b)
		return declareRabbitTopic(b, 1, func(address workload.Topic, _ *amqp091.Channel) {
			require.NoError(b, subscriber.SubscribeInitialize(address.Name))
		}), subscriber
	})
	run("watermill-amqp", func(b *testing.B) (*topic, message.Subscriber) {
		from := newRabbitQueue(b)
		return from, testdb.Must(amqpshard.NewWatermillSubscriber(from.address.QueueConfig(), amqpshard.WatermillOptions{}, nil))(b)
	})
	run("sql", func(b *testing.B) (*topic, message.Subscriber) {
		config := sqlshard.Config{DB: testdb.Open(b, testdb.PGX), Group: "stock", Shards: 1, Key: ordering.FromMetadata("entity")}
		subscriber, publisher := testdb.Must(sqlshard.NewSubscriber(config, nil))(b), testdb.Must(sqlshard.NewPublisher(config, nil))(b)
		require.NoError(b, subscriber.SubscribeInitialize("sales"))
		publish := func(messages ...*message.Message) { require.NoError(b, publisher.Publish("sales", messages...)) }
		return &topic{address: workload.Topic{Name: "sales"}, publish: publish}, subscriber
	})
}

func openKafkaShard(b *testing.B) (*topic, message.Subscriber) {
	from := newKafkaTopic(b, 1)
	config := kafkashard.Config{Brokers: from.address.Kafka, Group: from.address.Name}
	return from, testdb.Must(kafkashard.NewSubscriber(config, nil))(b)
}

// newRouter returns a router whose plugin has a store on PostgreSQL, with a pool of 10.
func newRouter(b *testing.B, opts ...middleware.Option) (*message.Router, *sql.DB) {
	b.ReportMetric(0, "ns/op")
	db := testdb.Open(b, testdb.PGX)
	db.SetMaxOpenConns(10)
	db.SetMaxIdleConns(10)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(plugin(testdb.Must(deduplicator.Open(b.Context(), db))(b), opts...))
	return router, db
}

func passHungCall(b *testing.B, from *topic, subscriber message.Subscriber) {
	const stalled = 5 * time.Second
	messages := distinctSales(1+scaled(b, 12_000), false)
	hung, others := messages[0].UUID, int64(len(messages)-1)
	from.publish(messages...)

	var passed atomic.Int64
	release := make(chan struct{})
	router, _ := newRouter(b, middleware.Concurrency(8))
	router.AddConsumerHandler("stock", from.address.Name, subscriber, func(msg *message.Message) error {
		if msg.UUID == hung {
			<-release
		}
		middleware.AfterCommit(msg.Context(), func() { passed.Add(1) })
		return nil
	})
	defer routers.Run(b, router)()
	defer close(release)
	require.Eventually(b, func() bool { return passed.Load() > 0 }, patience, pollInterval)
	for last, at := passed.Load(), time.Now(); last < others && time.Since(at) < stalled; time.Sleep(pollInterval) {
		if now := passed.Load(); now > last {
			last, at = now, time.Now()
		}
	}
	b.ReportMetric(float64(passed.Load()), "passed")
}

// BenchmarkPasses counts the passes through the router's middlewares for 400 messages of a Batch handler with
// Groups(500), on Kafka and PostgreSQL. In "permanent" FailMessage names each in turn. In "gaps" every fourth is of an
// entity whose first event is missing under Sequence.
func BenchmarkPasses(b *testing.B) {
	const count = 400
	b.Run("permanent", func(b *testing.B) {
		countPasses(b, distinctSales(count, true), middleware.Permanent(errors.New("unknown schema")), nil)
	})
	b.Run("gaps", func(b *testing.B) {
		messages := distinctSales(count, false)
		for i := 0; i < count; i += 4 {
			messages[i] = workload.Sale{Entity: 1, Version: int64(2 + i/4)}.Message()
		}
		countPasses(b, messages, nil, middleware.Sequence(ordering.FromMetadata("entity"), ordering.VersionFromMetadata("version")))
	})
}

// countPasses includes the passes of retries, as far as these begin before every message is processed or held.
func countPasses(b *testing.B, messages []*message.Message, failure error, guard middleware.Option) {
	from, subscriber := openKafkaShard(b)
	router, db := newRouter(b, middleware.Groups(500), guard)
	var passes atomic.Int64
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			passes.Add(1)
			return next(msg)
		}
	})
	var warm atomic.Bool
	router.AddConsumerHandler("stock", from.address.Name, subscriber, middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
		if !warm.Load() {
			return nil
		}
		return middleware.FailMessage(msgs[0], failure)
	}))
	defer routers.Run(b, router)()

	const warmUp = 50 // Healthy traffic lets the batches grow to their full size.
	for i := range warmUp {
		from.publish(workload.Sale{Entity: int64(2 + i), Version: 1}.Message())
	}
	testdb.Await(b, db, warmUp, "SELECT COUNT(*) FROM processed_messages")
	warm.Store(true)
	passes.Store(0)
	from.publish(messages...)
	testdb.Await(b, db, warmUp+len(messages), "SELECT COUNT(*) FROM processed_messages")
	b.ReportMetric(float64(passes.Load())/float64(len(messages)), "passes/message")
}
