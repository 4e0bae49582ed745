//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	v2 "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	v3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard/amqpv3"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// BenchmarkAMQPv3 compares amqpshard's Watermill clients on a config of watermill-amqp v3 with the same clients on v2's.
// In each turn a version publishes a backlog to its own classic queue, and in its next turn it consumes that backlog.
func BenchmarkAMQPv3(b *testing.B) {
	b.ReportMetric(0, "ns/op")
	url := services.Value(b, services.AMQP4)
	queueOf := func(topic string) string { return topic + "." + workload.AMQPGroup + ".000" }
	two := newAMQPBacklog(b, v2.NewDurablePubSubConfig(url, queueOf))
	three := newAMQPBacklog(b, amqpv3.Convert(v3.NewDurablePubSubConfig(url, queueOf)))

	sides := []*amqpBacklog{two, three}
	for round := range roundsOr(b, closeRounds) {
		for _, i := range turnOrder(len(sides), round) {
			sides[i].published = append(sides[i].published, sides[i].publish())
		}
		for _, i := range turnOrder(len(sides), round) {
			sides[i].consumed = append(sides[i].consumed, sides[i].consume())
		}
	}
	reportRatio(b, "publish-v3", three.published, two.published)
	reportRatio(b, "consume-v3", three.consumed, two.consumed)
	for name, rates := range map[string][]float64{
		"publish-v2": two.published, "publish-v3": three.published, "consume-v2": two.consumed, "consume-v3": three.consumed,
	} {
		b.ReportMetric(median(rates), name+"/s")
	}
}

// amqpBacklog is a topic with its clients, and their rates in each round.
type amqpBacklog struct {
	b         *testing.B
	topic     string
	size      int
	stream    workload.Stream
	publisher message.Publisher
	messages  <-chan *message.Message

	published, consumed []float64
}

func newAMQPBacklog(b *testing.B, config v2.Config) *amqpBacklog {
	q := &amqpBacklog{b: b, topic: "bench-" + watermill.NewShortUUID(), size: scaled(b, 800)}
	b.Cleanup(func() { rabbitmq.Drop(b, config.Connection.AmqpURI, q.topic, 1, workload.AMQPGroup) })
	config.Consume.Qos.PrefetchCount, config.Publish.ChannelPoolSize = 20, 1
	q.publisher = brokers.Open(amqpshard.NewWatermillPublisher(config, ordering.FromMetadata("entity"), nil))(b)
	subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(b)
	q.messages = testdb.Must(subscriber.Subscribe(b.Context(), q.topic))(b)
	q.publish() // This is the warm-up.
	q.consume()
	return q
}

// publish sends the backlog, and waits for each message's confirm. It returns the messages a second.
func (q *amqpBacklog) publish() float64 {
	events := q.stream.Next(q.size)
	return q.rate(func() { require.NoError(q.b, q.publisher.Publish(q.topic, events...)) })
}

// consume acks the backlog, of which the subscriber has read only its prefetch so far. It returns the messages a second.
func (q *amqpBacklog) consume() float64 {
	return q.rate(func() {
		for range q.size {
			brokers.Receive(q.b, q.messages).Ack()
		}
	})
}

func (q *amqpBacklog) rate(turn func()) float64 {
	time.Sleep(settle)
	began := time.Now()
	turn()
	return float64(q.size) / time.Since(began).Seconds()
}
