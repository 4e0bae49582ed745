// Package kafka_test runs kafkashard against the servers that TEST_KAFKA_BROKERS names, and,
// for faults of the protocol, against Kafka in the test process (kfake).
package kafka_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/leaks"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const patience = 30 * time.Second // for an event that must come

// TestMain checks that no goroutine is left (V54).
func TestMain(m *testing.M) {
	// sarama's metrics share one ticker per process, which never ends.
	leaks.Main(m, goleak.IgnoreTopFunction("github.com/rcrowley/go-metrics.(*meterArbiter).tick"))
}

func config(t testing.TB) kafkashard.Config {
	t.Helper()
	return configFor(strings.Split(services.Value(t, services.Kafka), ","))
}

// configFor is for a group of its own.
func configFor(brokers []string) kafkashard.Config {
	return kafkashard.Config{
		Brokers: brokers, Group: unique("group"), Shards: 4, Key: ordering.FromMetadata("entity"), CloseTimeout: 5 * time.Second,
		Options: []kgo.Opt{kgo.HeartbeatInterval(200 * time.Millisecond)},
	}
}

func fake(t *testing.T, opts ...kfake.Opt) *kfake.Cluster {
	t.Helper()
	services.SkipFakeInKafkaRow(t)
	cluster, err := kfake.NewCluster(append(opts, kfake.NumBrokers(1))...)
	require.NoError(t, err)
	t.Cleanup(cluster.Close)
	return cluster
}

func unique(name string) string { return name + "-" + watermill.NewShortUUID() }

func publisher(t testing.TB, config kafkashard.Config) *kafkashard.Publisher {
	t.Helper()
	return brokers.Open(kafkashard.NewPublisher(config, nil))(t)
}

func subscriber(t testing.TB, config kafkashard.Config) *kafkashard.Subscriber {
	t.Helper()
	return brokers.Open(kafkashard.NewSubscriber(config, nil))(t)
}

func subscribe(t *testing.T, config kafkashard.Config, topic string) <-chan *message.Message {
	t.Helper()
	messages, err := subscriber(t, config).Subscribe(t.Context(), topic)
	require.NoError(t, err)
	return messages
}

var (
	event    = brokers.Event
	series   = brokers.Series
	receive  = brokers.Receive
	take     = brokers.Take
	payloads = brokers.Payloads
)

func uuids(messages ...*message.Message) []string {
	ids := make([]string, len(messages))
	for i, msg := range messages {
		ids[i] = msg.UUID
	}
	return ids
}
