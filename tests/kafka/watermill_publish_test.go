package kafka_test

import (
	"errors"
	"reflect"
	"strconv"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func keyedBy(key string) kafka.Marshaler {
	return kafka.NewWithPartitioningMarshaler(func(string, *message.Message) (string, error) { return key, nil })
}

func recordKey(msg *message.Message) string {
	key, _ := kafka.MessageKeyFromCtx(msg.Context())
	return string(key)
}

func TestWatermillPublisherSetsOnlyAMissingRecordKey(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	for _, marshaler := range []kafka.Marshaler{kafka.DefaultMarshaler{}, keyedBy(""), keyedBy("tenant")} {
		topic.publishing.Marshaler = marshaler
		topic.publish(t, event("order", "1"))
	}
	for i, msg := range take(t, topic.subscribe(t), 3) {
		require.Equal(t, []string{"order", "order", "tenant"}[i], recordKey(msg))
		require.Equal(t, "order", msg.Metadata.Get(ordering.PartitionKeyMetadata))
	}
}

func TestWatermillPublisherWithoutAKeyFunctionUsesTheMarshalersKey(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	publish := func(marshaler kafka.Marshaler) (stamped *message.Message, _ error) {
		topic.publishing.Marshaler = marshaler
		publisher, stamped := brokers.Open(kafkashard.NewWatermillPublisher(topic.publishing, nil, nil))(t), event("ignored", "1")
		return stamped, errors.Join(publisher.StampKey(topic.name, stamped), publisher.Publish(topic.name, event("ignored", "1")))
	}
	_, err := publish(kafka.DefaultMarshaler{})
	require.ErrorIs(t, err, ordering.ErrInvalidKey)

	messages := topic.subscribe(t)
	for _, key := range []string{"tenant", "\xff\x00"} {
		stamped, err := publish(keyedBy(key))
		require.NoError(t, err)
		require.NotEmpty(t, stamped.Metadata.Get(ordering.PartitionKeyMetadata), "an outbox orders by it")
		require.Equal(t, key, recordKey(take(t, messages, 1)[0]))
	}
}

func TestWatermillPublisherKeepsThePartitioner(t *testing.T) {
	t.Parallel()
	const partitions, entities = 8, 10
	topic := topicWithPartitions(t, partitions)
	messages := topic.subscribe(t)
	java := kafka.DefaultSaramaSyncPublisherConfig()
	java.Producer.Partitioner = kafkashard.PublisherConfig(nil).OverwriteSaramaConfig.Producer.Partitioner
	var javaDefault ordering.Partitioner
	for want, settings := range map[ordering.Partitioner]*sarama.Config{ordering.FNV1aPartitioner: nil, javaDefault: java} {
		topic.publishing.OverwriteSaramaConfig = settings
		topic.publish(t, history(entities, 1)...)
		for _, msg := range take(t, messages, entities) {
			require.Equal(t, strconv.Itoa(want.Shard(recordKey(msg), partitions)), msg.Metadata[kafkashard.PartitionMetadata])
		}
	}
}

func TestWatermillPublisherMakesDefaultsSafeInACopy(t *testing.T) {
	t.Parallel()
	topic, spy, log := topicWithPartitions(t, 1), newSpyTracer(), logs.NewRecorder()
	given := kafka.DefaultSaramaSyncPublisherConfig()
	topic.publishing.OverwriteSaramaConfig, topic.publishing.Tracer = given, spy
	publisher := brokers.Open(kafkashard.NewWatermillPublisher(topic.publishing, ordering.FromMetadata("entity"), log))(t)
	require.NoError(t, publisher.Publish(topic.name, event("a", "1")))

	require.Equal(t, sarama.WaitForAll, spy.settings.Producer.RequiredAcks)
	require.Equal(t, 1, spy.settings.Net.MaxOpenRequests)
	require.Empty(t, log.Errors())
	require.Equal(t, sarama.WaitForLocal, given.Producer.RequiredAcks)
	require.Equal(t, 5, given.Net.MaxOpenRequests)
	require.Equal(t, reflect.ValueOf(sarama.NewHashPartitioner).Pointer(), reflect.ValueOf(given.Producer.Partitioner).Pointer())
}

func TestWatermillPublisherWaitsForAllReplicasWhateverItsConfigSays(t *testing.T) {
	t.Parallel()
	topic, spy, given := topicWithPartitions(t, 1), newSpyTracer(), kafka.DefaultSaramaSyncPublisherConfig()
	given.Producer.RequiredAcks, given.Net.MaxOpenRequests = sarama.NoResponse, 10
	topic.publishing.OverwriteSaramaConfig, topic.publishing.Tracer = given, spy
	topic.publish(t, event("a", "1"))
	require.Equal(t, sarama.WaitForAll, spy.settings.Producer.RequiredAcks)
	require.Equal(t, 1, spy.settings.Net.MaxOpenRequests)
}

func TestWatermillPublisherAcceptsAPartitionerWithoutKeysOnlyForChosenTopics(t *testing.T) {
	t.Parallel()
	topic, log, settings := topicWithPartitions(t, 1), logs.NewRecorder(), kafka.DefaultSaramaSyncPublisherConfig()
	topic.publishing.OverwriteSaramaConfig = settings
	for _, settings.Producer.Partitioner = range list(sarama.NewRoundRobinPartitioner, sarama.NewRandomPartitioner) {
		_, err := kafkashard.NewWatermillPublisher(topic.publishing, ordering.FromMetadata("entity"), log)
		require.ErrorIs(t, err, ordering.ErrInvalidOption)
		require.ErrorContains(t, err, "Producer.Partitioner ignores record keys")
	}

	settings.Producer.Partitioner = func(name string) sarama.Partitioner {
		if name == topic.name {
			return sarama.NewRoundRobinPartitioner(name)
		}
		return sarama.NewHashPartitioner(name)
	}
	publisher := brokers.Open(kafkashard.NewWatermillPublisher(topic.publishing, ordering.FromMetadata("entity"), log))(t)
	require.NoError(t, publisher.Publish(topic.name, series("a", 3)...))
	require.Len(t, log.Errors(), 1)
}

func TestWatermillPublisherRefusesOnlyNewMessagesAfterPartitionsWereAdded(t *testing.T) {
	t.Parallel()
	topic, settings := topicWithPartitions(t, 1), kafka.DefaultSaramaSyncPublisherConfig()
	settings.Metadata.Full, settings.Metadata.RefreshFrequency = false, 100*time.Millisecond
	topic.publishing.OverwriteSaramaConfig = settings
	publisher := topic.publisher(t)
	require.NoError(t, publisher.Publish(topic.name, event("a", "1")))
	require.NoError(t, clusterAdmin(t, topic.kafkashardConfig()).CreatePartitions(topic.name, 8, nil, false))
	wait.Until(t, "a refusal", func() bool { return errors.Is(publisher.Publish(topic.name, event("a", "2")), ordering.ErrShards) })

	refused := event("a", "3")
	failed, _ := errors.AsType[*ordering.PublishError](publisher.Publish(topic.name, refused))
	require.Equal(t, uuids(refused), failed.Unsent)
	letter := event("a", "4")
	letter.Metadata[envelope.PoisonedReason], letter.Metadata[envelope.PoisonedTopic] = "failed", "orders"
	require.NoError(t, publisher.Publish(topic.name, letter))
}

func TestWatermillPublisherSaysWhatBecameOfEachMessage(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	errRegistry := errors.New("the schema registry is down")
	topic.publishing.Marshaler = kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) {
		if string(msg.Payload) == "unknown schema" {
			return "", errRegistry
		}
		return "a", nil
	})
	publisher := topic.publisher(t)
	var failed *ordering.PublishError

	large := series("a", 3)
	large[1].Payload = make([]byte, 2<<20)
	require.ErrorAs(t, publisher.Publish(topic.name, large...), &failed)
	require.ErrorIs(t, failed, ordering.ErrInvalidMessage)
	require.Equal(t, uuids(large[1]), failed.Refused)
	require.Equal(t, uuids(large[2]), failed.Unsent)

	unmarshallable := []*message.Message{event("a", "unknown schema"), event("a", "5")}
	require.ErrorAs(t, publisher.Publish(topic.name, unmarshallable...), &failed)
	require.ErrorIs(t, failed, errRegistry)
	require.NotErrorIs(t, failed, ordering.ErrInvalidMessage)
	require.Equal(t, uuids(unmarshallable...), failed.Unsent)

	require.NoError(t, publisher.Publish(topic.name, event("a", "6")))
	require.Equal(t, []string{"1", "6"}, payloads(take(t, topic.subscribe(t), 2)))
}

// A service that copies metadata to its outputs passes its input's partition key on, which Concurrency would order by.
func TestInheritedPartitionKeyIsReportedButNotAnIntendedOne(t *testing.T) {
	t.Parallel()
	const warning = "the record's key differs"
	for name, subscribe := range map[string]func(*testing.T, *stockTopic) message.Subscriber{
		"WatermillSubscriber": func(t *testing.T, topic *stockTopic) message.Subscriber { return topic.subscriber(t) },
		"Subscriber": func(t *testing.T, topic *stockTopic) message.Subscriber {
			return subscriber(t, topic.kafkashardConfig())
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic := topicWithPartitions(t, 1)
			topic.publishing.Marshaler = keyedBy("tenant")
			topic.publish(t, event("order", "1"))
			r := brokers.ReadAhead(t, subscribe(t, topic), topic.name, brokers.DefaultWindow)
			r.WantPayloadsFromTo(1, 1)
			require.NotContains(t, r.Warnings(), warning)

			copied := event("payment", "2")
			copied.Metadata.Set(ordering.PartitionKeyMetadata, "order")
			topic.publish(t, copied)
			r.WantPayloadsFromTo(2, 2)
			require.Contains(t, r.Warnings(), warning)
		})
	}
}

func TestConfigsWithoutAMarshalerGetWatermillsDefault(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.publishing.Marshaler, topic.reading.Unmarshaler = nil, nil
	sent := event("a", "1")
	topic.publish(t, sent)
	received := take(t, topic.subscribe(t), 1)[0]
	require.Equal(t, sent.UUID, received.UUID)
	require.Equal(t, "a", received.Metadata.Get("entity"))
}
