//go:build unix

package bench_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	shards       = 16
	publishChunk = 10_000
	batchBytes   = 32 << 10 // of Kafka's producer. Larger records go through a second client, which connects only for them.
)

// topic is a topic on a real broker, which is deleted after the benchmark.
type topic struct {
	address workload.Topic
	publish func(...*message.Message)
	healthy int // The number of healthy messages that fill has published.
}

// brokerKind creates topics with the layout of broker.Open.
type brokerKind struct {
	name     string
	newTopic func(b *testing.B, shards int) *topic
}

var (
	onKafka     = brokerKind{"kafka", newKafkaTopic}
	bothBrokers = []brokerKind{onKafka, {"rabbitmq", newRabbitShards}}
)

func (t *topic) fill(stream *workload.Stream, healthy int) *topic {
	for left := healthy; left > 0; left -= publishChunk {
		t.publish(stream.Next(min(left, publishChunk))...)
	}
	t.healthy += healthy
	return t
}

// beforeTail is the number of healthy messages after which the first shards run empty.
func (t *topic) beforeTail() int { return t.healthy * 8 / 10 }

// kafkaBacklog returns a topic with that many healthy messages of uniform keys.
func kafkaBacklog(b *testing.B, partitions, messages int) *topic {
	return newKafkaTopic(b, partitions).fill(&workload.Stream{}, scaled(b, messages))
}

// newKafkaTopic returns a topic that any number of runs can read, each as a new consumer group.
func newKafkaTopic(b *testing.B, partitions int) *topic {
	brokers, name := strings.Split(services.Value(b, services.Kafka), ","), "bench-"+watermill.NewShortUUID()
	client := testdb.Must(kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.DefaultProduceTopic(name), kgo.ProducerLinger(0),
		kgo.ProducerBatchMaxBytes(batchBytes), kgo.ProducerBatchCompression(kgo.NoCompression())))(b)
	forLarge := testdb.Must(kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.DefaultProduceTopic(name), kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression())))(b)
	b.Cleanup(forLarge.Close)
	subscriber := testdb.Must(kafkashard.NewSubscriber(kafkashard.Config{Brokers: brokers, Group: name, Shards: partitions}, nil))(b)
	require.NoError(b, errors.Join(subscriber.SubscribeInitialize(name), subscriber.Close()))
	address := workload.Topic{Kafka: brokers, Name: name, Shards: partitions}
	b.Cleanup(func() {
		defer client.Close()
		request := kmsg.NewPtrDeleteTopicsRequest()
		request.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: &name}, {Topic: new(address.Poison())}}
		testdb.Must(request.RequestWith(context.WithoutCancel(b.Context()), client))(b)
	})
	publish := func(messages ...*message.Message) {
		producer, records := client, make([]*kgo.Record, len(messages))
		for i, msg := range messages {
			records[i] = recordOf(msg)
			if len(msg.Payload) > batchBytes {
				producer = forLarge
			}
		}
		require.NoError(b, producer.ProduceSync(b.Context(), records...).FirstErr())
	}
	return &topic{address: address, publish: publish}
}

func recordOf(msg *message.Message) *kgo.Record {
	headers := []kgo.RecordHeader{{Key: kafka.UUIDHeaderKey, Value: []byte(msg.UUID)}}
	for field, value := range msg.Metadata {
		headers = append(headers, kgo.RecordHeader{Key: field, Value: []byte(value)})
	}
	return &kgo.Record{Key: []byte(msg.Metadata["entity"]), Value: msg.Payload, Headers: headers}
}

// newRabbitTopic returns a topic for one run. A hand-written consumer gets Watermill's default: durable classic queues.
func newRabbitTopic(b *testing.B, mode workload.Mode) *topic {
	if mode != workload.HandWritten {
		return newRabbitShards(b, shards)
	}
	return declareRabbitTopic(b, shards, func(address workload.Topic, channel *amqp091.Channel) {
		for shard := range shards {
			testdb.Must(channel.QueueDeclare(address.Queue(shard), true, false, false, false, nil))(b)
		}
	})
}

// newRabbitShards returns a topic for one run, with the queues of amqpshard.
func newRabbitShards(b *testing.B, shards int) *topic {
	return declareRabbitTopic(b, shards, func(address workload.Topic, _ *amqp091.Channel) {
		config := amqpshard.Config{URLs: []string{address.AMQP}, Group: workload.AMQPGroup, Shards: shards}
		subscriber := testdb.Must(amqpshard.NewSubscriber(config, nil))(b)
		require.NoError(b, errors.Join(subscriber.SubscribeInitialize(address.Name), subscriber.Close()))
	})
}

// newRabbitQueue returns a topic for one run, with one queue as amqpshard declares it for a config of watermill-amqp.
func newRabbitQueue(b *testing.B) *topic {
	return declareRabbitTopic(b, 1, func(address workload.Topic, _ *amqp091.Channel) {
		subscriber := testdb.Must(amqpshard.NewWatermillSubscriber(address.QueueConfig(), amqpshard.WatermillOptions{}, nil))(b)
		require.NoError(b, errors.Join(subscriber.SubscribeInitialize(address.Name), subscriber.Close()))
	})
}

func declareRabbitTopic(b *testing.B, shards int, declare func(workload.Topic, *amqp091.Channel)) *topic {
	address := workload.Topic{AMQP: services.Value(b, services.AMQP4), Name: "bench-" + watermill.NewShortUUID(), Shards: shards}
	connection := testdb.Must(amqp091.Dial(address.AMQP))(b)
	b.Cleanup(func() {
		rabbitmq.Drop(b, address.AMQP, address.Name, shards, workload.AMQPGroup)
		rabbitmq.Drop(b, address.AMQP, address.Poison(), shards, workload.AMQPGroup, workload.OwnerGroup)
		require.NoError(b, connection.Close())
	})
	channel := testdb.Must(connection.Channel())(b)
	require.NoError(b, channel.Confirm(false))
	declare(address, channel)
	publish := func(messages ...*message.Message) {
		confirmations := make([]*amqp091.DeferredConfirmation, len(messages))
		for i, msg := range messages {
			msg.Metadata[ordering.PartitionKeyMetadata] = msg.Metadata["entity"]
			queue := address.Queue(ordering.Shard(msg.Metadata["entity"], shards))
			publishing := testdb.Must(amqp.DefaultMarshaler{}.Marshal(msg))(b)
			confirmations[i] = testdb.Must(channel.PublishWithDeferredConfirm("", queue, false, false, publishing))(b)
		}
		for _, confirmation := range confirmations {
			require.True(b, confirmation.Wait(), "RabbitMQ refused a message")
		}
	}
	return &topic{address: address, publish: publish}
}
