package pubsubs_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	amqp2 "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/rabbitmq/amqp091-go"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard/amqpv3"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

// queueArguments returns the arguments of the topics' queues, which are deleted at the end of the test.
func queueArguments(t *testing.T, url, queueType string, topics []string) amqp091.Table {
	t.Cleanup(func() {
		conn := testdb.Must(amqp091.Dial(url))(t)
		ch := testdb.Must(conn.Channel())(t)
		for _, topic := range topics {
			testdb.Must(ch.QueueDelete(topic, false, false, false))(t)
		}
		assert.NoError(t, conn.Close())
	})
	return amqp091.Table{"x-queue-type": queueType}
}

func amqpV2(queueType string) contract.Opener {
	return func(t *testing.T, topics ...string) contract.PubSub {
		config := amqp2.NewDurableQueueConfig(testdb.Server(t, "TEST_AMQP_URL"))
		config.Queue.Arguments = queueArguments(t, config.Connection.AmqpURI, queueType, topics)
		config.Publish.ConfirmDelivery = true
		if queueType == "quorum" {
			config.Marshaler = amqpshard.Marshaler{}
		}
		publishing := config
		publishing.Queue.Durable = false // An outbox takes this publisher only if it may drop what no queue takes.
		return contract.PubSub{
			Publisher:  func() (message.Publisher, error) { return amqp2.NewPublisher(publishing, watermill.NopLogger{}) },
			Subscriber: func() (message.Subscriber, error) { return amqp2.NewSubscriber(config, watermill.NopLogger{}) },
		}
	}
}

func amqpV3(queueType string) contract.Opener {
	return func(t *testing.T, topics ...string) contract.PubSub {
		config := amqp3.NewDurableQueueConfig(testdb.Server(t, "TEST_AMQP4_URL"))
		config.Queue.Arguments = queueArguments(t, config.Connection.AmqpURI, queueType, topics)
		config.Publish.ConfirmDelivery = true
		if queueType == "quorum" {
			config.Marshaler = amqpshard.Marshaler{}
		}
		publishing := config
		publishing.Queue.Durable = false // An outbox takes this publisher only if it may drop what no queue takes.
		return contract.PubSub{
			Publisher:  func() (message.Publisher, error) { return amqp3.NewPublisher(publishing, watermill.NopLogger{}) },
			Subscriber: func() (message.Subscriber, error) { return amqp3.NewSubscriber(config, watermill.NopLogger{}) },
		}
	}
}

// amqpV3Prefetching is a service on v3 that reads through amqpshard, and publishes as [amqpV3] does.
func amqpV3Prefetching(t *testing.T, topics ...string) contract.PubSub {
	config := amqp3.NewDurableQueueConfig(testdb.Server(t, "TEST_AMQP4_URL"))
	config.Queue.Arguments = amqp091.Table{"x-queue-type": "classic", "x-single-active-consumer": true}
	clients := amqpV3("classic")(t, topics...)
	clients.Subscriber = func() (message.Subscriber, error) {
		return amqpshard.NewWatermillSubscriber(amqpv3.Convert(config), amqpshard.WatermillOptions{}, nil)
	}
	return clients
}

func kafkaGroup(t *testing.T, topics ...string) contract.PubSub {
	addresses := strings.Split(testdb.Server(t, "TEST_KAFKA_BROKERS"), ",")
	consumer, producer := kafka.DefaultSaramaSubscriberConfig(), kafka.DefaultSaramaSyncPublisherConfig()
	consumer.Version, producer.Version = sarama.V3_6_0_0, sarama.V3_6_0_0
	consumer.Consumer.Offsets.Initial = sarama.OffsetOldest
	consumer.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond // Members learn of a rebalance by heartbeat.
	producer.Producer.RequiredAcks = sarama.WaitForAll

	admin := testdb.Must(sarama.NewClusterAdmin(addresses, consumer))(t)
	contract.CloseAtEnd(t, admin)
	for _, topic := range topics {
		require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1}, false))
		t.Cleanup(func() { assert.NoError(t, admin.DeleteTopic(topic)) })
		brokers.AwaitLeaders(t, addresses, topic)
	}
	return contract.PubSub{
		Publisher: func() (message.Publisher, error) {
			return kafka.NewPublisher(kafka.PublisherConfig{
				Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: producer,
			}, nil)
		},
		Subscriber: func() (message.Subscriber, error) {
			return kafka.NewSubscriber(kafka.SubscriberConfig{
				Brokers: addresses, Unmarshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: consumer,
				ConsumerGroup: topics[0],
			}, nil)
		},
	}
}

func redisStreams(t *testing.T, topics ...string) contract.PubSub {
	address := testdb.Server(t, "TEST_REDIS_ADDR")
	connect := func() *redis.Client { return redis.NewClient(&redis.Options{Addr: address}) }
	admin := connect()
	contract.CloseAtEnd(t, admin)
	t.Cleanup(func() { assert.NoError(t, admin.Del(context.Background(), topics...).Err()) })
	return contract.PubSub{
		Publisher: func() (message.Publisher, error) {
			return redisstream.NewPublisher(redisstream.PublisherConfig{Client: connect()}, nil)
		},
		Subscriber: func() (message.Subscriber, error) {
			return redisstream.NewSubscriber(redisstream.SubscriberConfig{
				Client: connect(), ConsumerGroup: "service", MaxIdleTime: contract.AckDeadline, ClaimInterval: contract.AckDeadline / 2,
			}, nil)
		},
	}
}

// sharedChannel outlives the routers that close it, as a broker does.
type sharedChannel struct{ *gochannel.GoChannel }

func (sharedChannel) Close() error { return nil }

func goChannel(t *testing.T, _ ...string) contract.PubSub {
	channel := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	contract.CloseAtEnd(t, channel)
	return contract.PubSub{
		Publisher:  func() (message.Publisher, error) { return sharedChannel{channel}, nil },
		Subscriber: func() (message.Subscriber, error) { return sharedChannel{channel}, nil },
	}
}
