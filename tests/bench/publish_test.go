//go:build unix

package bench_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkPublish compares the publisher of broker.Open with the broker's bare client: their rates, and the time until
// the consumer has committed.
func BenchmarkPublish(b *testing.B) {
	for _, on := range bothBrokers {
		for _, goroutines := range []int{1, 16} {
			b.Run(fmt.Sprintf("from-%d-%s", goroutines, on.name), func(b *testing.B) {
				b.ReportMetric(0, "ns/op")
				to := on.newTopic(b, defaultShards).address
				rate := func(publish publishFunc) func() float64 {
					return calling(b, goroutines, func() error {
						return publish(workload.Sale{Entity: 1 + rand.Int64N(workload.Entities), Version: 1}.Message())
					})
				}
				compareRates(b, roundsOr(b, closeRounds),
					contender{"bare", "", rate(barePublisher(b, to))},
					contender{"library", "bare", rate(libraryPublisher(b, to, workload.AMQPGroup))},
				)
			})
		}
		b.Run("to-commit-"+on.name, func(b *testing.B) { compareTimesToCommit(b, on) })
	}
}

// publishFunc returns once the broker has confirmed the message.
type publishFunc func(*message.Message) error

func libraryPublisher(b *testing.B, to workload.Topic, groups ...string) publishFunc {
	config := broker.Config{Key: ordering.FromMetadata("entity"), Topics: map[string][]string{to.Name: groups}}
	publisher, _, err := broker.Open(to.URL(), config, nil)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, publisher.Close()) })
	return func(msg *message.Message) error { return publisher.Publish(to.Name, msg) }
}

// barePublisher sends a message's id, metadata and payload to the same shard as the library, and as durably.
func barePublisher(b *testing.B, to workload.Topic) publishFunc {
	if to.AMQP == "" { // By default, franz-go is idempotent and waits for all in-sync replicas.
		client := testdb.Must(kgo.NewClient(kgo.SeedBrokers(to.Kafka...), kgo.DefaultProduceTopic(to.Name), kgo.ProducerLinger(0)))(b)
		b.Cleanup(client.Close)
		return func(msg *message.Message) error { return client.ProduceSync(b.Context(), recordOf(msg)).FirstErr() }
	}
	connection := testdb.Must(amqp091.Dial(to.AMQP))(b)
	b.Cleanup(func() { require.NoError(b, connection.Close()) })
	channel := testdb.Must(connection.Channel())(b)
	require.NoError(b, channel.Confirm(false))
	return func(msg *message.Message) error {
		headers := amqp091.Table{amqp.DefaultMessageUUIDHeaderKey: msg.UUID}
		for field, value := range msg.Metadata {
			headers[field] = value
		}
		confirmation, err := channel.PublishWithDeferredConfirm(to.Name, routingKey(msg.Metadata["entity"]), true, false,
			amqp091.Publishing{Headers: headers, Body: msg.Payload, DeliveryMode: amqp091.Persistent})
		if err == nil && !confirmation.Wait() {
			return errors.New("RabbitMQ refused a message")
		}
		return err
	}
}

// routingKey is that of amqpshard: eight bits of the entity's hash, the lowest first.
func routingKey(entity string) string {
	key, hash := []byte("0.0.0.0.0.0.0.0"), ordering.Shard(entity, 256)
	for bit := range 8 {
		key[2*bit] += byte(hash >> bit & 1)
	}
	return string(key)
}

// compareTimesToCommit has the library at both ends of one topic, and the bare client at both ends of another.
func compareTimesToCommit(b *testing.B, on brokerKind) {
	type side struct {
		name    string
		trial   *trial
		publish publishFunc
		stream  workload.Stream

		times, calls []float64 // in milliseconds: until the commit, and until publish has returned
	}
	start := func(config workload.Config) *trial {
		config.PrintLatency = true
		return startTrial(b, on.newTopic(b, defaultShards), config)
	}
	library, bare := start(readme), start(readmeByWorkers)
	sides := []*side{
		{name: "library", trial: library, publish: libraryPublisher(b, library.topic.address, workload.AMQPGroup)},
		{name: "bare", trial: bare, publish: barePublisher(b, bare.topic.address)},
	}
	turn := func(s *side) []float64 {
		return s.trial.latencies(func(msg *message.Message) error {
			began := time.Now()
			defer func() { s.calls = append(s.calls, time.Since(began).Seconds()*1000) }()
			return s.publish(msg)
		}, s.stream.Next(scaled(b, 100)))
	}
	for _, s := range sides {
		turn(s) // The service starts, and reaches all shards.
		s.calls = nil
	}
	for round := range roundsOr(b, sideRounds) {
		for _, i := range turnOrder(len(sides), round) {
			sides[i].times = append(sides[i].times, turn(sides[i])...)
		}
	}
	for _, side := range sides {
		side.trial.stop()
		reportQuantile(b, "ms-p50-"+side.name, side.times, 0.5)
		reportQuantile(b, "ms-p99-"+side.name, side.times, 0.99)
		reportQuantile(b, "ms-p99-call-"+side.name, side.calls, 0.99)
	}
}

// latencies publishes 100 messages a second, and returns their milliseconds until the commit.
func (t *trial) latencies(publish publishFunc, messages []*message.Message) []float64 {
	tick := time.Tick(10 * time.Millisecond)
	for _, msg := range messages {
		<-tick
		msg.Metadata["sent"] = time.Now().Format(time.RFC3339Nano)
		require.NoError(t.b, publish(msg))
	}
	times := make([]float64, len(messages))
	for i := range times {
		times[i] = t.service.number()
	}
	return times
}

// reportQuantile has the units of [reportRatio]. Its 95% interval comes from the normal approximation of the rank.
func reportQuantile(b *testing.B, name string, values []float64, quantile float64) {
	slices.Sort(values)
	rank := quantile * float64(len(values))
	spread := 1.96 * math.Sqrt(rank*(1-quantile))
	for unit, at := range map[string]float64{"low-": rank - spread, "x-": rank, "high-": rank + spread} {
		b.ReportMetric(values[min(max(int(at), 0), len(values)-1)], unit+name)
	}
}
