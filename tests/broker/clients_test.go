package broker_test

import (
	"errors"
	"strconv"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestBothKafkaClientsPutAnEntityOnTheSamePartition(t *testing.T) {
	t.Parallel()
	url := "kafka://" + services.Value(t, services.Kafka)
	topic, group := newTopic(t, url, topicOptions{})
	stock, subscriber := openClients(t, server{url: url, watermill: true}, broker.Config{Group: group})
	own, _ := openClients(t, server{url: url}, broker.Config{})
	messages, err := subscriber.Subscribe(t.Context(), topic)
	require.NoError(t, err)

	const entities = 20
	for i := range entities {
		require.NoError(t, own.Publish(topic, event(strconv.Itoa(i), "own")))
		require.NoError(t, stock.Publish(topic, event(strconv.Itoa(i), "stock")))
	}
	for range 2 * entities {
		msg := receiveAndAck(t, messages)
		want := ordering.Shard(msg.Metadata.Get("entity"), 8)
		require.Equal(t, strconv.Itoa(want), msg.Metadata.Get(kafkashard.PartitionMetadata))
	}
}

func TestARabbitMQGroupCannotChangeItsClients(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		url := services.Value(t, services.AMQP4)
		topic, group := newTopic(t, url, topicOptions{shards: 1})
		_, before := openClients(t, server{url: url, watermill: watermill}, broker.Config{Group: group, Shards: 1})
		_, after := openClients(t, server{url: url, watermill: !watermill}, broker.Config{Group: group, Shards: 1})
		require.NoError(t, before.SubscribeInitialize(topic))
		require.ErrorContains(t, after.SubscribeInitialize(topic), "new group")
	})
}

// The producer is an existing service on watermill-amqp, which sets no partition key.
func TestWatermillClientsReadAnExistingProducerAndWarnOfMissingKeys(t *testing.T) {
	t.Parallel()
	url := services.Value(t, services.AMQP4)
	topic, group := newTopic(t, url, topicOptions{shards: 2})
	existing := amqp.NewDurablePubSubConfig(url, nil)
	existing.Publish.ConfirmDelivery = true
	producer := brokers.Open(amqp.NewPublisher(existing, watermill.NopLogger{}))(t)
	require.NoError(t, producer.Publish(topic, event("a", "before the group exists")))

	log := logs.NewRecorder()
	config := broker.Config{WatermillClients: true, Group: group, Shards: 2, Key: ordering.FromMetadata("entity")}
	publisher, subscriber, err := broker.Open(url, config, log)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(publisher.Close(), subscriber.Close())) })
	messages, err := subscriber.Subscribe(t.Context(), topic)
	require.NoError(t, err)
	require.NoError(t, publisher.Publish(topic, event("a", "keyed")))
	require.Equal(t, "keyed", receiveAndAck(t, messages).UUID)
	require.Empty(t, log.Errors())

	require.NoError(t, producer.Publish(topic, event("a", "keyless")))
	require.Equal(t, "keyless", receiveAndAck(t, messages).UUID)
	require.Len(t, log.Errors(), 1)
	require.ErrorContains(t, log.Errors()[0].Err, ordering.PartitionKeyMetadata)
}

func TestSettingsOfTheOtherClientsAreNotDroppedSilently(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(t *testing.T, s server) {
		var applied []string
		config := broker.Config{
			WatermillClients: true,
			RabbitMQ:         func(*amqpshard.Config) { applied = append(applied, "own") },
			Kafka:            func(*kafkashard.Config) { applied = append(applied, "own") },
		}
		_, _, err := broker.Open(s.url, config, nil)
		require.ErrorIs(t, err, ordering.ErrInvalidOption)
		require.ErrorContains(t, err, "move its settings to Watermill")

		config.WatermillAMQP = func(*amqp.Config) { applied = append(applied, "watermill") }
		config.WatermillKafka = func(*sarama.Config) { applied = append(applied, "watermill") }
		openClients(t, s, config)
		require.Equal(t, []string{map[bool]string{false: "own", true: "watermill"}[s.watermill]}, applied)
	})
}
