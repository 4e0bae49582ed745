// Package broker_test runs the same calls of package broker against RabbitMQ and Kafka.
package broker_test

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// server is a broker's URL, and the choice of clients.
type server struct {
	url       string
	watermill bool
}

// The choices of clients: this module's, or Watermill's.
const ownClients, watermillClients = false, true

// withEachClient runs a parallel subtest on this module's clients and one on Watermill's.
func withEachClient(t *testing.T, test func(t *testing.T, watermill bool)) {
	t.Helper()
	for name, watermill := range map[string]bool{"own": false, "watermill": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, watermill)
		})
	}
}

func onEachBroker(t *testing.T, test func(t *testing.T, s server)) {
	t.Helper()
	for _, name := range []services.Name{services.AMQP, services.AMQP4, services.Kafka} {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			url := brokerURL(t, name)
			withEachClient(t, func(t *testing.T, watermill bool) { test(t, server{url: url, watermill: watermill}) })
		})
	}
}

func brokerURL(t *testing.T, name services.Name) string {
	if name == services.Kafka {
		return kafkaURL(t)
	}
	return services.Value(t, name)
}

// topicOptions describe a test's topic.
type topicOptions struct {
	shards     int // On RabbitMQ, the queues of this many shards are deleted.
	nameLength int // By default 30.
}

// newTopic returns a topic and a group with dots, the group half as long, and deletes their queues after the test.
func newTopic(t *testing.T, url string, options topicOptions) (topic, group string) {
	t.Helper()
	length := cmp.Or(options.nameLength, 30)
	long := "test." + rand.Text() + strings.Repeat("x", length)
	topic, group = long[:length], long[:length/2]
	if strings.HasPrefix(url, "amqp") {
		t.Cleanup(func() { rabbitmq.Drop(t, url, topic, options.shards, strings.ReplaceAll(group, ".", ":")) })
	}
	return topic, group
}

func openClients(t testing.TB, s server, config broker.Config) (*broker.Publisher, *broker.Subscriber) {
	t.Helper()
	return openWithLogger(t, s, config, nil)
}

func openWithLogger(
	t testing.TB, s server, config broker.Config, logger watermill.LoggerAdapter,
) (*broker.Publisher, *broker.Subscriber) {
	t.Helper()
	config.Key, config.WatermillClients = ordering.FromMetadata("entity"), s.watermill
	publisher, subscriber, err := broker.Open(s.url, config, logger)
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, publisher.Close())
		require.NoError(t, subscriber.Close())
	})
	return publisher, subscriber
}

func event(entity, id string) *message.Message {
	msg := message.NewMessage(id, nil)
	msg.Metadata.Set("entity", entity)
	return msg
}

// receiveAndAck returns the next message, which it has acked.
func receiveAndAck(t *testing.T, messages <-chan *message.Message) *message.Message {
	t.Helper()
	select {
	case msg := <-messages:
		msg.Ack()
		return msg
	case <-time.After(2 * time.Minute):
		t.Fatal("no message arrived")
		return nil
	}
}

func TestTwelveShardsAndADottedGroupReceiveEarlierMessagesInOrder(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(t *testing.T, s server) {
		const events = 60
		topic, group := newTopic(t, s.url, topicOptions{shards: 16})
		publisher, _ := openClients(t, s, broker.Config{Shards: 12, Topics: map[string][]string{topic: {group}}})
		want, got := map[string][]string{}, map[string][]string{}
		for i := range events {
			entity, id := strconv.Itoa(i%20), strconv.Itoa(i)
			require.NoError(t, publisher.Publish(topic, event(entity, id)))
			want[entity] = append(want[entity], id)
		}

		_, subscriber := openClients(t, s, broker.Config{Shards: 12, Group: group})
		messages, err := subscriber.Subscribe(t.Context(), topic)
		require.NoError(t, err)
		for range events {
			msg := receiveAndAck(t, messages)
			entity := msg.Metadata.Get(ordering.PartitionKeyMetadata)
			got[entity] = append(got[entity], msg.UUID)
		}
		require.Equal(t, want, got)
		require.Eventually(t, func() bool { return subscriber.Ready(t.Context()) == nil }, time.Minute, time.Second/20)

		_, err = subscriber.Subscribe(t.Context(), topic)
		require.ErrorIs(t, err, ordering.ErrSubscribed)
		_, resized := openClients(t, s, broker.Config{Shards: 32, Group: group})
		require.ErrorIs(t, resized.SubscribeInitialize(topic), ordering.ErrShards)
	})
}

func TestUnknownTopicIsRefusedUntilAGroupSubscribes(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(t *testing.T, s server) {
		topic, group := newTopic(t, s.url, topicOptions{shards: 1, nameLength: 160}) // These are the longest valid names.
		publisher, subscriber := openClients(t, s, broker.Config{Shards: 1, Group: group})
		want := &ordering.PublishError{Topic: topic, Unsent: []string{"early"}, Err: broker.ErrUnknownTopic}
		require.Equal(t, want, publisher.Publish(topic, event("a", "early")))

		messages, err := subscriber.Subscribe(t.Context(), topic)
		require.NoError(t, err)
		require.NoError(t, publisher.Publish(topic, event("a", "late")))
		require.Equal(t, "late", receiveAndAck(t, messages).UUID)
	})
}

func TestWhatEitherBrokerRejectsIsRefusedOnBoth(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(t *testing.T, s server) {
		publisher, subscriber := openClients(t, s, broker.Config{})
		for _, topic := range []string{"", "new orders", "amq.orders", "..", strings.Repeat("t", 161)} {
			require.ErrorIs(t, publisher.Publish(topic, event("a", "1")), ordering.ErrInvalidOption)
			require.ErrorContains(t, subscriber.SubscribeInitialize(topic), fmt.Sprintf("%q", topic))
		}
		for _, field := range []string{"CC", "_watermill_message_uuid", strings.Repeat("f", 256)} {
			msg := event("a", "1")
			msg.Metadata.Set(field, "value")
			require.ErrorIs(t, publisher.Publish("orders", msg), ordering.ErrInvalidMessage)
		}
		require.ErrorAs(t, publisher.Publish("orders", event("", "1")), new(*ordering.KeyError))
		require.NoError(t, publisher.Publish("orders"))
		_, err := subscriber.Subscribe(t.Context(), "orders")
		require.ErrorContains(t, err, "Config.Group is empty")

		require.NoError(t, publisher.Close())
		require.ErrorIs(t, publisher.Publish("orders", event("a", "1")), ordering.ErrClosed)
	})
}
