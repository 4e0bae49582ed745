package broker_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func deadLetter(id, reason string) *message.Message {
	msg := event("a", id)
	msg.Metadata.Set(envelope.PoisonedReason, reason)
	return msg
}

func kafkaURL(t *testing.T) string { return "kafka://" + services.Value(t, services.Kafka) }

func TestDeadLetterIsStoredWhateverItsReason(t *testing.T) {
	onEachPublisher(t, func(t *testing.T, topic string, publisher message.Publisher, subscriber message.Subscriber) {
		messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
		for _, quoted := range []string{strings.Repeat("é", 70_000), strings.Repeat("x", 2<<20), "\xff\x00"} {
			require.NoError(t, publisher.Publish(topic, deadLetter("1", "parse "+quoted+": invalid")))
			reason := receiveAndAck(t, messages).Metadata.Get(envelope.PoisonedReason)
			require.LessOrEqual(t, len(reason), envelope.MaxReason)
			require.Regexp(t, "^parse .*: invalid$", reason)
		}
	})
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
