package kafka_test

import (
	"crypto/rand"
	"errors"
	"log/slog"
	"net"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// onBothClients runs test with a config of broker.Open for franz-go, and with one for sarama.
func onBothClients(t *testing.T, test func(*testing.T, broker.Config)) {
	t.Parallel()
	for name, isSarama := range map[string]bool{"franz-go": false, "sarama": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, broker.Config{Key: ordering.FromMetadata("entity"), WatermillClients: isSarama})
		})
	}
}

func openPublisher(t *testing.T, address string, config broker.Config) *broker.Publisher {
	t.Helper()
	publisher, _, err := broker.Open("kafka://"+address, config, nil)
	return brokers.Open(publisher, err)(t)
}

func TestRefusedBatchOfSmallRecordsNamesTheLimitToLower(t *testing.T) {
	onBothClients(t, func(t *testing.T, config broker.Config) {
		const topicLimit, linger = 32 << 10, 50 * time.Millisecond
		topic := stockConfigs(t, 1)
		topic.reading.InitializeTopicDetails.ConfigEntries = map[string]*string{"max.message.bytes": new(strconv.Itoa(topicLimit))}
		require.NoError(t, topic.subscriber(t).SubscribeInitialize(topic.name))
		burst := func(clientLimit int32) error {
			config.Kafka = func(c *kafkashard.Config) {
				limit := kgo.ProducerBatchMaxBytesFn(func(string) int32 { return clientLimit })
				c.Options = append(c.Options, limit, kgo.ProducerLinger(linger))
			}
			config.WatermillKafka = func(c *sarama.Config) {
				c.Producer.MaxMessageBytes, c.Producer.Flush.Frequency = int(clientLimit), linger
			}
			publisher := openPublisher(t, topic.reading.Brokers[0], config)
			require.NoError(t, publisher.Publish(topic.name, event("a", "looks the topic up")))
			errs := make([]error, 30)
			var calls sync.WaitGroup
			for i := range errs {
				incompressible := make([]byte, 10_000)
				_, _ = rand.Read(incompressible)
				calls.Go(func() { errs[i] = publisher.Publish(topic.name, event(strconv.Itoa(i), string(incompressible))) })
			}
			calls.Wait()
			return errors.Join(errs...)
		}

		setting := map[bool]string{false: "ProducerBatchMaxBytesFn", true: "MaxMessageBytes"}[config.WatermillClients]
		require.Regexp(t, "its batch was too large: lower .*"+setting, burst(1<<20))
		require.NoError(t, burst(topicLimit))
	})
}

// misadvertised is a listener that makes kfake advertise another address than its own.
type misadvertised struct {
	net.Listener
	advertised net.Addr
}

func (l misadvertised) Addr() net.Addr { return l.advertised }

func TestUnreachableAdvertisedAddressIsNamedAsACause(t *testing.T) {
	onBothClients(t, func(t *testing.T, config broker.Config) {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		seed := listener.Addr().String()
		dead := proxy.New(t, seed)
		dead.Refuse(true)
		advertised, err := net.ResolveTCPAddr("tcp", dead.Address)
		require.NoError(t, err)
		fake(t, kfake.SeedTopics(1, "orders"), kfake.ListenFn(func(string, string) (net.Listener, error) {
			return misadvertised{listener, advertised}, nil
		}))
		config.Kafka = func(c *kafkashard.Config) { c.PublishTimeout = time.Second }
		config.WatermillKafka = func(c *sarama.Config) {
			c.Producer.Retry.Backoff, c.Metadata.Retry.Backoff = time.Millisecond, time.Millisecond
			c.Producer.Idempotent = false // Otherwise Open fails with the same advice, and sarama leaks its client.
		}

		publisher := openPublisher(t, seed, config)
		for range 2 {
			require.ErrorContains(t, publisher.Publish("orders", event("a", "")), "advertised.listeners")
		}
		config.Topics = map[string][]string{"new": nil}
		_, _, err = broker.Open("kafka://"+seed, config, nil)
		require.ErrorContains(t, err, "advertised.listeners")
	})
}

func TestInstanceThatCannotJoinItsGroupBlamesNoKilledInstance(t *testing.T) {
	t.Parallel()
	config, log := config(t), &lines{}
	config.Options = append(config.Options, kgo.SessionTimeout(24*time.Hour)) // above the brokers' limit
	logger := watermill.NewSlogLogger(slog.New(slog.NewTextHandler(log, nil)))
	_, err := brokers.Open(kafkashard.NewSubscriber(config, logger))(t).Subscribe(t.Context(), unique("topic"))
	require.NoError(t, err)

	require.Eventually(t, func() bool { return log.count("waits for partitions") > 0 }, patience, 50*time.Millisecond)
	require.Zero(t, log.count("killed"))
	require.Equal(t, 1, log.count(`cause="INVALID_SESSION_TIMEOUT`))
}
