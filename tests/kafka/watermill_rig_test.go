package kafka_test

import (
	"net"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// quiet is how long a test watches that something does not happen.
const quiet = 300 * time.Millisecond

// stockTopic is a topic with the configs of a service that uses watermill-kafka. Tests change them before they connect.
type stockTopic struct {
	name       string
	publishing kafka.PublisherConfig
	reading    kafka.SubscriberConfig
	settings   *sarama.Config // of reading
	options    kafkashard.WatermillOptions
}

// stockConfigs returns a topic that does not exist yet.
func stockConfigs(t testing.TB, partitions int32) *stockTopic {
	t.Helper()
	addresses := config(t).Brokers
	settings := kafka.DefaultSaramaSubscriberConfig()
	settings.Consumer.Offsets.Initial = sarama.OffsetOldest
	// The rest only shortens the tests.
	settings.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond
	settings.Consumer.Group.Session.Timeout = 6 * time.Second
	settings.Consumer.MaxWaitTime = 100 * time.Millisecond
	settings.Metadata.Full, settings.Metadata.Retry.Backoff = false, 50*time.Millisecond
	return &stockTopic{
		name:       unique("topic"),
		publishing: kafka.PublisherConfig{Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}},
		reading: kafka.SubscriberConfig{
			Brokers: addresses, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: unique("group"),
			OverwriteSaramaConfig:  settings,
			InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1},
		},
		settings: settings,
	}
}

// topicWithPartitions creates a topic, and returns it with the configs of watermill-kafka.
func topicWithPartitions(t testing.TB, partitions int32) *stockTopic {
	t.Helper()
	topic := stockConfigs(t, partitions)
	require.NoError(t, topic.subscriber(t).SubscribeInitialize(topic.name))
	return topic
}

func (s *stockTopic) publisher(t testing.TB) *kafkashard.WatermillPublisher {
	t.Helper()
	return brokers.Open(kafkashard.NewWatermillPublisher(s.publishing, ordering.FromMetadata("entity"), nil))(t)
}

func (s *stockTopic) publish(t testing.TB, messages ...*message.Message) {
	t.Helper()
	require.NoError(t, s.publisher(t).Publish(s.name, messages...))
}

func (s *stockTopic) subscriber(t testing.TB) *kafkashard.WatermillSubscriber {
	t.Helper()
	return brokers.Open(kafkashard.NewWatermillSubscriber(s.reading, s.options, nil))(t)
}

func (s *stockTopic) subscribe(t testing.TB) <-chan *message.Message {
	t.Helper()
	messages, err := s.subscriber(t).Subscribe(t.Context(), s.name)
	require.NoError(t, err)
	return messages
}

// kafkashardConfig returns a config of kafkashard's own clients for the same group.
func (s *stockTopic) kafkashardConfig() kafkashard.Config {
	own := configFor(s.reading.Brokers)
	own.Group, own.Shards = s.reading.ConsumerGroup, 0
	return own
}

// throughProxy makes the subscribers reach the broker through a proxy, whatever address the broker advertises.
func (s *stockTopic) throughProxy(t testing.TB) *proxy.Proxy {
	broker := proxy.New(t, s.reading.Brokers[0])
	s.settings.Net.Proxy.Enable, s.settings.Net.Proxy.Dialer = true, fixedDialer(broker.Address)
	return broker
}

type fixedDialer string

func (d fixedDialer) Dial(network, _ string) (net.Conn, error) { return net.Dial(network, string(d)) }

func expectNothing(t testing.TB, messages <-chan *message.Message) {
	t.Helper()
	select {
	case msg := <-messages:
		require.FailNow(t, "unexpected message", "%.20s", msg.Payload)
	case <-time.After(quiet):
	}
}
