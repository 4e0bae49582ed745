package kafka_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// K8: Kafka stores a record, the acknowledgement is lost, the client sends it again. With the
// idempotent producer of kafkashard there is one record; with sarama's default one there are more.
func TestLostAck(t *testing.T) {
	t.Parallel()
	address, _, _ := strings.Cut(services.Value(t, services.Kafka), ",")
	for name, idempotent := range map[string]bool{"idempotent": true, "not idempotent": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic := unique("orders")
			var lost atomic.Bool
			config := config(t)
			require.NoError(t, subscriber(t, config).SubscribeInitialize(topic))
			brokers.AwaitLeaders(t, config.Brokers, topic)
			publish := bareProducer(t, address, topic, dialer{&lost})
			if idempotent {
				config.Options = append(config.Options, kgo.Dialer(func(_ context.Context, network, address string) (net.Conn, error) {
					return dialer{&lost}.Dial(network, address)
				}))
				pub := publisher(t, config)
				publish = func(payload string) error { return pub.Publish(topic, event("a", payload)) }
			}

			require.NoError(t, publish("1"))
			require.NoError(t, publish(loseAnswer))
			require.True(t, lost.Load())
			require.NoError(t, publish("3"))

			records := awaitRecord(t, address, topic, "3")
			if idempotent {
				require.Equal(t, []string{"1", loseAnswer, "3"}, records)
			} else {
				require.Greater(t, len(records), 3, "%q", records)
			}
		})
	}
}

// bareProducer is sarama's without idempotence.
func bareProducer(t *testing.T, address, topic string, through dialer) func(payload string) error {
	t.Helper()
	config := sarama.NewConfig()
	config.Version = sarama.V2_8_0_0
	config.Producer.RequiredAcks, config.Producer.Return.Successes = sarama.WaitForAll, true
	config.Producer.Retry.Max, config.Producer.Retry.Backoff = 20, 100*time.Millisecond
	config.Net.MaxOpenRequests = 1
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, through
	producer := brokers.Open(sarama.NewSyncProducer([]string{address}, config))(t)
	return func(payload string) error {
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Key: sarama.StringEncoder("a"), Value: sarama.StringEncoder(payload)})
		return err
	}
}

// loseAnswer is the payload of a record whose acknowledgement is lost, once.
const loseAnswer = "lose the answer"

type dialer struct{ lost *atomic.Bool }

func (d dialer) Dial(network, address string) (net.Conn, error) {
	conn, err := net.Dial(network, address)
	return &losingConn{Conn: conn, lost: d.lost}, err
}

type losingConn struct {
	net.Conn
	lost  *atomic.Bool
	loses atomic.Bool
}

func (c *losingConn) Write(b []byte) (int, error) {
	if bytes.Contains(b, []byte(loseAnswer)) && !c.lost.Swap(true) {
		c.loses.Store(true)
	}
	return c.Conn.Write(b)
}

func (c *losingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.loses.Load() {
		return 0, errors.Join(io.ErrUnexpectedEOF, c.Close())
	}
	return n, err
}

// awaitRecord returns a topic's payloads up to last.
func awaitRecord(t *testing.T, address, topic, last string) (payloads []string) {
	t.Helper()
	client, err := kgo.NewClient(kgo.SeedBrokers(address), kgo.ConsumeTopics(topic), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))
	require.NoError(t, err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for len(payloads) == 0 || payloads[len(payloads)-1] != last {
		fetches := client.PollFetches(ctx)
		require.NoError(t, ctx.Err(), "got %q, errors %v", payloads, fetches.Errors())
		fetches.EachRecord(func(r *kgo.Record) { payloads = append(payloads, string(r.Value)) })
	}
	return payloads
}
