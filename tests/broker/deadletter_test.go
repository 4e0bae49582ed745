package broker_test

import (
	"context"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// confirmations has the UUIDs of the dead letters that a publisher has reported as stored.
type confirmations []string

func (c *confirmations) DeadLetterIsStored(msg *message.Message) { *c = append(*c, msg.UUID) }

func (c *confirmations) deadLetter(id, reason string) *message.Message {
	msg := event("a", id)
	msg.Metadata.Set(envelope.PoisonedReason, reason)
	msg.SetContext(context.WithValue(context.Background(), envelope.DeadLetterWatcherKey{}, c))
	return msg
}

func kafkaURL(t *testing.T) string { return "kafka://" + services.Value(t, services.Kafka) }

func TestDeadLetterIsStoredAndConfirmedWhateverItsReason(t *testing.T) {
	t.Parallel()
	check := func(t *testing.T, topic string, publisher message.Publisher, subscriber message.Subscriber) {
		messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
		for _, quoted := range []string{strings.Repeat("é", 70_000), strings.Repeat("x", 2<<20), "\xff\x00"} {
			var confirmed confirmations
			require.NoError(t, publisher.Publish(topic, confirmed.deadLetter("1", "parse "+quoted+": invalid")))
			reason := receiveAndAck(t, messages).Metadata.Get(envelope.PoisonedReason)
			require.LessOrEqual(t, len(reason), envelope.MaxReason)
			require.Regexp(t, "^parse .*: invalid$", reason)
			require.Equal(t, confirmations{"1"}, confirmed)
		}
	}
	onEachBroker(t, func(t *testing.T, s server) {
		topic, group := newTopic(t, s.url, topicOptions{shards: 1})
		publisher, subscriber := openClients(t, s, broker.Config{Group: group, Shards: 1})
		check(t, topic, publisher, subscriber)
	})
	t.Run("kafkashard", func(t *testing.T) {
		t.Parallel()
		withEachClient(t, func(t *testing.T, watermill bool) {
			topic, group := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
			config := kafkashard.Config{
				Brokers: strings.Split(services.Value(t, services.Kafka), ","),
				Group:   group, Shards: 1, Key: ordering.FromMetadata("entity"),
			}
			subscriber := brokers.Open(kafkashard.NewSubscriber(config, nil))(t)
			if watermill {
				stock := kafkashard.PublisherConfig(config.Brokers)
				stock.Marshaler = nil // Watermill's default.
				check(t, topic, brokers.Open(kafkashard.NewWatermillPublisher(stock, config.Key, nil))(t), subscriber)
			} else {
				check(t, topic, brokers.Open(kafkashard.NewPublisher(config, nil))(t), subscriber)
			}
		})
	})
	t.Run("sqlshard", func(t *testing.T) {
		t.Parallel()
		testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
			config := sqlshard.Config{DB: database.Open(t), Group: "ops", Shards: 1, Key: ordering.FromMetadata("entity")}
			publisher := brokers.Open(sqlshard.NewPublisher(config, nil))(t)
			check(t, "poison", publisher, brokers.Open(sqlshard.NewSubscriber(config, nil))(t))
		})
	})
}

func TestDeadLetterIsConfirmedOnlyIfItsKafkaTransactionCommits(t *testing.T) {
	t.Parallel()
	topic, group := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
	publisher, _ := openClients(t, server{url: kafkaURL(t)}, broker.Config{
		Shards: 1, Topics: map[string][]string{topic: {group}},
		Kafka: func(config *kafkashard.Config) { config.TransactionalID = group },
	})
	var confirmed confirmations
	tooLarge := event("b", "large")
	tooLarge.Payload = make([]byte, 2<<20)
	require.Error(t, publisher.Publish(topic, confirmed.deadLetter("aborted", "failed"), tooLarge))
	require.NoError(t, publisher.Publish(topic, confirmed.deadLetter("committed", "failed")))
	require.Equal(t, confirmations{"committed"}, confirmed)
}

func TestDeadLetterIsNotConfirmedWithoutKafkasResponse(t *testing.T) {
	t.Parallel()
	topic, group := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
	publisher, _ := openClients(t, server{url: kafkaURL(t), watermill: true}, broker.Config{
		Shards: 1, Topics: map[string][]string{topic: {group}},
		WatermillKafka: func(settings *sarama.Config) {
			settings.Producer.Idempotent, settings.Producer.RequiredAcks = false, sarama.NoResponse
		},
	})
	var confirmed confirmations
	require.NoError(t, publisher.Publish(topic, confirmed.deadLetter("1", "failed")))
	require.Empty(t, confirmed)
}

func TestMessageWhoseDeadLetterIsRefusedBeforeSendingStaysInItsQueue(t *testing.T) {
	t.Parallel()
	s := server{url: services.Value(t, services.AMQP4), watermill: true}
	topic, group := newTopic(t, s.url, topicOptions{shards: 1})
	publisher, subscriber := openClients(t, s, broker.Config{
		Group: group, Shards: 1, WatermillAMQP: func(config *amqp.Config) { config.Consume.NoRequeueOnNack = true },
	})
	messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
	require.NoError(t, publisher.Publish(topic, event("a", "1"), event("a", "2")))

	failed := brokers.Receive(t, messages)
	failed.Metadata.Set(envelope.PoisonedReason, "failed")
	require.ErrorIs(t, publisher.Publish("invalid name", failed), ordering.ErrInvalidOption)
	failed.Nack()
	require.Equal(t, "1", receiveAndAck(t, messages).UUID)
}
