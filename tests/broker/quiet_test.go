package broker_test

import (
	"testing"
	"time"

	"github.com/IBM/sarama"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// TestQuiet runs healthy services that look like stalled ones. All are set up first, and then share one wait.
func TestQuiet(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	rabbitMQ, kafka := services.Value(t, services.AMQP4), kafkaURL(t)
	everywhere := []server{
		{rabbitMQ, ownClients}, {rabbitMQ, watermillClients}, {kafka, ownClients}, {kafka, watermillClients},
	}
	cases := []struct {
		name    string
		servers []server
		run     func(s *site) []*instance
	}{
		{"a slow handler with a backlog", everywhere, slowHandler},
		{"a deploy with an instance that stands by", everywhere, deployWithStandBy},
		{"a hand-over with a long CloseTimeout", everywhere[:1], longHandOver},
		{"instances that may not share the shards", everywhere[1:2], unsharedShards},
		{"a connection without a spare channel", everywhere[:1], atTheChannelLimit},
		{"a stream", everywhere[:1], stream},
		{"an idle instance beside a busy one on a single queue", everywhere[:1], singleActiveConsumer},
		{"transaction markers at the partitions' ends", everywhere[2:], trailingMarkers},
		{"a group that starts at the newest offset", everywhere[3:], atTheNewestOffset},
	}
	checks := map[string]func(){}
	for _, c := range cases {
		for _, server := range c.servers {
			s := newSite(t, server)
			instances := c.run(s)
			checks[c.name+" on "+s.topic] = func() { s.requireNoStallOrLossReported(instances...) }
		}
	}
	time.Sleep(stallTime)
	for name, check := range checks {
		t.Log(name)
		check()
	}
}

func slowHandler(s *site) []*instance {
	s.config.HandlerTimeout = time.Hour
	s.blockHandlers()
	in := s.declare().start()
	s.publish(300)
	s.awaitReceived(1)
	return []*instance{in}
}

func deployWithStandBy(s *site) (instances []*instance) {
	s.declare().traffic(time.Second)
	instances = []*instance{s.start(), s.start(), s.start(), s.start()}
	s.awaitShards(2, instances...)
	require.NoError(s, instances[0].subscriber.Close())
	s.awaitShards(2, instances[1:]...)
	return instances
}

// The new instance stands in line, with messages waiting, until the old one's handler returns.
func longHandOver(s *site) []*instance {
	s.config.CloseTimeout = time.Hour
	return append(slowHandler(s), s.start())
}

// Without permission for the heartbeats, every instance stands in line at every shard.
func unsharedShards(s *site) []*instance {
	const notHeartbeats = `^(?!.*\.m(\.|$))`
	s.asUser()(notHeartbeats, notHeartbeats, notHeartbeats)
	instances := append(slowHandler(s), s.start())
	s.await("the warning", func() bool { return len(s.log.linesWith("instances cannot share the shards")) == 2 })
	return instances
}

func atTheChannelLimit(s *site) []*instance {
	s.config.Shards, s.serviceURL = 4, s.serviceURL+"&channel_max=4"
	in := s.declare().start()
	s.publish(20)
	s.awaitReceived(20)
	return []*instance{in}
}

func (s *site) sendToQueue(n int) {
	ch := s.channel()
	for range n {
		require.NoError(s, ch.Publish("", s.topic, false, false, amqp.Publishing{}))
	}
}

// A stream reports all that it retains as waiting, and no consumers.
func stream(s *site) []*instance {
	in := s.startOnOneQueue(func(c *stock.Config) {
		c.Queue.Arguments = amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeStream}
		c.Consume.Arguments = amqp.Table{"x-stream-offset": "first"}
	})
	s.sendToQueue(100)
	s.awaitReceived(100)
	s.Cleanup(func() { require.Len(s, s.receivedSoFar(), 100) })
	return []*instance{in}
}

func singleActiveConsumer(s *site) []*instance {
	s.blockHandlers()
	quorum := func(c *stock.Config) { c.Queue.Arguments = amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum} }
	instances := []*instance{s.startOnOneQueue(quorum), s.startOnOneQueue(quorum)}
	s.sendToQueue(100)
	s.awaitReceived(1)
	return instances
}

func trailingMarkers(s *site) []*instance {
	in := s.declare().start()
	producer := s.kafka(kgo.TransactionalID(s.topic), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	for partition, end := range map[int32]kgo.TransactionEndTry{0: kgo.TryCommit, 1: kgo.TryAbort} {
		require.NoError(s, producer.BeginTransaction())
		testdb.Must(producer.ProduceSync(s.Context(), &kgo.Record{Topic: s.topic, Partition: partition}).First())(s)
		require.NoError(s, producer.EndTransaction(s.Context(), end))
	}
	s.awaitReceived(1)
	return []*instance{in}
}

func atTheNewestOffset(s *site) []*instance {
	s.declare().publish(20)
	s.config.WatermillKafka = func(c *sarama.Config) { c.Consumer.Offsets.Initial = sarama.OffsetNewest }
	return []*instance{s.start()}
}
