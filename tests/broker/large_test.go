package broker_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// noise returns bytes that no codec compresses.
func noise(size int) []byte {
	payload := make([]byte, size)
	_, _ = rand.Read(payload)
	return payload
}

// digits returns bytes that gzip and zstd halve, and that snappy and lz4 hardly compress.
func digits(size int) []byte { return fmt.Appendf(nil, "%x", noise(size/2)) }

func kafkaAdmin(t *testing.T) sarama.ClusterAdmin {
	t.Helper()
	return brokers.Open(sarama.NewClusterAdmin(strings.Split(services.Value(t, services.Kafka), ","), nil))(t)
}

// createKafkaTopic creates a topic of one partition with that max.message.bytes. It can be a poison topic.
func createKafkaTopic(t *testing.T, topic string, maxBytes int) {
	t.Helper()
	hosts := services.Value(t, services.Kafka)
	require.NoError(t, kafkaAdmin(t).CreateTopic(topic, &sarama.TopicDetail{
		NumPartitions: 1, ReplicationFactor: 1,
		ConfigEntries: map[string]*string{"max.message.bytes": new(strconv.Itoa(maxBytes)), "retention.ms": new("-1")},
	}, false))
	t.Cleanup(func() { deleteKafkaTopics(t, hosts, topic) })
	brokers.AwaitLeaders(t, strings.Split(hosts, ","), topic)
}

// The large events exceed the partition's prefetch, so no later event runs unless they are poisoned.
func TestLargeKafkaEventsArePoisonedAndRequeued(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		s := server{url: kafkaURL(t), watermill: watermill}
		svc := newService(t, s, setUp{})
		var isRepaired atomic.Bool
		svc.start(func(msg *message.Message) error {
			if len(msg.Payload) > 0 && !isRepaired.Load() {
				return middleware.Permanent(errors.New("unknown product"))
			}
			return nil
		})
		own := svc.publisher
		svc.publisher, _ = openClients(t, server{url: s.url}, broker.Config{Kafka: func(c *kafkashard.Config) {
			c.Options = append(c.Options, kgo.ProducerBatchMaxBytes(32<<20), kgo.ProducerBatchCompression(kgo.GzipCompression()))
		}})
		large := [][]byte{noise(1_020_000), digits(1_500_000), make([]byte, 5<<20)}
		for _, svc.payload = range large {
			svc.publish(workload{entities: 1, eventsEach: 1})
		}
		svc.publisher, svc.payload = own, nil
		svc.publish(workload{entities: 20, eventsEach: 1})
		svc.awaitEffectsExceptPoisoned(len(large))
		require.Empty(t, svc.log.linesWith("max.message.bytes"))

		isRepaired.Store(true)
		config := broker.Config{Group: svc.setUp.broker.Group, WatermillClients: watermill}
		queue := testdb.Must(broker.NewPoisonQueue(s.url, config, svc.topic+".poison", broker.PoisonOptions{}))(t)
		options := broker.RepairOptions{AllGroups: true, AnyOrder: true} // These entities have no later events.
		require.Equal(t, len(large), testdb.Must(queue.Requeue(t.Context(), nil, options))(t))
		testdb.Await(t, svc.db, svc.published, "SELECT COUNT(*) FROM effects")
	})
}

func TestOnlyItsTopicLimitsADeadLettersSize(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		s := server{url: kafkaURL(t), watermill: watermill}
		topic, group := newTopic(t, s.url, topicOptions{shards: 1})
		createKafkaTopic(t, topic, 2<<20)
		publisher, subscriber := openClients(t, s, broker.Config{Group: group, WatermillKafka: func(c *sarama.Config) {
			c.Producer.TopicMaxMessageBytes = map[string]int{topic: c.Producer.MaxMessageBytes}
		}})
		letter := func(id string, size int) *message.Message {
			msg := deadLetter(id, "failed")
			msg.Payload = noise(size)
			return msg
		}

		err := publisher.Publish(topic, letter("small", 1), letter("large", 1_500_000), letter("huge", 3<<20), letter("late", 1))
		require.ErrorIs(t, err, ordering.ErrInvalidMessage)
		require.ErrorContains(t, err, "raise the topic's max.message.bytes")
		failed, _ := errors.AsType[*ordering.PublishError](err)
		want := &ordering.PublishError{Topic: topic, Refused: []string{"huge"}, Unsent: []string{"late"}, Err: failed.Err}
		require.Equal(t, want, failed)

		ordinary := event("a", "ordinary")
		ordinary.Payload = noise(1_500_000)
		limit := map[bool]string{false: "kgo.ProducerBatchMaxBytes", true: "Producer.MaxMessageBytes"}[watermill]
		require.ErrorContains(t, publisher.Publish(topic, ordinary), limit)

		require.NoError(t, publisher.Publish(topic, letter("last", 1_500_000)))

		raised := map[string]sarama.IncrementalAlterConfigsEntry{"max.message.bytes": {Value: new("4000000")}}
		require.NoError(t, kafkaAdmin(t).IncrementalAlterConfig(sarama.TopicResource, topic, raised, false))
		huge := letter("huge", 3<<20)
		require.Eventually(t, func() bool { return publisher.Publish(topic, huge) == nil }, patience, 100*time.Millisecond)
		messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
		for _, id := range []string{"small", "large", "last", "huge"} {
			require.Equal(t, id, receiveAndAck(t, messages).UUID)
		}
	})
}

func TestLargeDeadLetterDoesNotFenceATransactionalPublisher(t *testing.T) {
	t.Parallel()
	s := server{url: kafkaURL(t)}
	topic, group := newTopic(t, s.url, topicOptions{shards: 1})
	createKafkaTopic(t, topic, 2<<20)
	publisher, subscriber := openClients(t, s, broker.Config{
		Group: group, Kafka: func(c *kafkashard.Config) { c.TransactionalID = group },
	})
	large := deadLetter("large", "failed")
	large.Payload = noise(1_500_000)
	for _, msg := range []*message.Message{event("a", "before"), large, event("a", "after")} {
		require.NoError(t, publisher.Publish(topic, msg))
	}
	messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
	for _, id := range []string{"before", "large", "after"} {
		require.Equal(t, id, receiveAndAck(t, messages).UUID)
	}
}

func TestTopicThatAllowsMoreThanItsPoisonTopicIsReported(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		s := server{url: kafkaURL(t), watermill: watermill}
		topic, group := newTopic(t, s.url, topicOptions{shards: 1})
		createKafkaTopic(t, topic, 5<<20)
		createKafkaTopic(t, topic+".poison", 1<<20)
		log := &serviceLog{Recorder: logs.NewRecorder()}
		_, subscriber := openWithLogger(t, s, broker.Config{Group: group}, log)
		require.NoError(t, subscriber.InitializePoisonTopic(topic+".poison"))
		testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)

		warning := fmt.Sprintf("max.message.bytes is 5242880, but that of the poison topic %q is 1048576", topic+".poison")
		require.Eventually(t, func() bool { return len(log.linesWith(warning)) == 1 }, patience, 10*time.Millisecond)
	})
}
