package changes_test

import (
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	watermillamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	watermillkafka "github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// clients are a broker and the clients with which a service reaches it.
type clients string

const (
	openRabbitMQ   clients = "RabbitMQ" // from broker.Open
	openKafka      clients = "Kafka"
	unchangedAMQP  clients = "watermill-amqp"
	unchangedKafka clients = "watermill-kafka"
)

func (c clients) areKafkas() bool { return c == openKafka || c == unchangedKafka }

const moreShards = 2 * shards

// connection has the clients of one instance.
type connection struct {
	publisher     message.Publisher
	subscriberFor func(route) message.Subscriber
	opened        []io.Closer
}

func (c *connection) close() (err error) {
	for _, client := range slices.Backward(c.opened) {
		err = errors.Join(err, client.Close())
	}
	return err
}

func (s *shop) connectAs(v service) *connection {
	switch v.clients {
	case unchangedAMQP:
		return s.connectWatermillAMQP()
	case unchangedKafka:
		return s.connectWatermillKafka()
	default:
		return s.connectByURL(v.name, shards)
	}
}

func (s *shop) connectByURL(group string, shards int) *connection {
	config := broker.Config{Group: s.prefix + group, Key: orderID, Shards: shards, Kafka: shortenRebalances}
	publisher, subscriber, err := broker.Open(s.url, config, nil)
	require.NoError(s, err)
	c := &connection{publisher: publisher, opened: []io.Closer{publisher, subscriber}}
	c.subscriberFor = func(r route) message.Subscriber {
		switch {
		case r.secondClient:
			second := s.connectByURL(r.group, moreShards)
			c.opened = append(c.opened, second.opened...)
			return second.subscriberFor(route{group: r.group})
		case r.group == group:
			return subscriber
		default:
			return testdb.Must(subscriber.ForGroup(s.prefix + r.group))(s)
		}
	}
	return c
}

func (s *shop) connectWatermillAMQP() *connection {
	config := watermillamqp.NewDurablePubSubConfig(s.url, nil)
	config.Publish.ConfirmDelivery = true
	publisher := testdb.Must(watermillamqp.NewPublisher(config, watermill.NopLogger{}))(s)
	c := &connection{publisher: ordering.NewPublisher(publisher, orderID), opened: []io.Closer{publisher}}
	c.subscriberFor = func(r route) message.Subscriber {
		config.Queue.GenerateName = watermillamqp.GenerateQueueNameTopicNameWithSuffix(r.group)
		subscriber := testdb.Must(watermillamqp.NewSubscriber(config, watermill.NopLogger{}))(s)
		c.opened = append(c.opened, subscriber)
		return subscriber
	}
	return c
}

// queue returns the name of a handler's queue on watermill-amqp's clients.
func (r route) queue() string { return r.topic + "_" + r.group }

func (s *shop) connectWatermillKafka() *connection {
	addresses := strings.Split(strings.TrimPrefix(s.url, "kafka://"), ",")
	marshaler := watermillkafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) {
		return orderID(msg)
	})
	producing := watermillkafka.DefaultSaramaSyncPublisherConfig()
	producing.Producer.RequiredAcks = sarama.WaitForAll
	publisher := testdb.Must(watermillkafka.NewPublisher(
		watermillkafka.PublisherConfig{Brokers: addresses, Marshaler: marshaler, OverwriteSaramaConfig: producing}, nil))(s)
	c := &connection{publisher: ordering.NewPublisher(publisher, orderID), opened: []io.Closer{publisher}}
	c.subscriberFor = func(r route) message.Subscriber {
		consuming := watermillkafka.DefaultSaramaSubscriberConfig()
		consuming.Consumer.Offsets.Initial = sarama.OffsetOldest
		consuming.Consumer.Group.Heartbeat.Interval = 300 * time.Millisecond
		subscriber := testdb.Must(watermillkafka.NewSubscriber(watermillkafka.SubscriberConfig{
			Brokers: addresses, Unmarshaler: marshaler, ConsumerGroup: s.prefix + r.group, OverwriteSaramaConfig: consuming,
			InitializeTopicDetails: &sarama.TopicDetail{
				NumPartitions: shards, ReplicationFactor: 1, ConfigEntries: map[string]*string{"retention.ms": new("-1")},
			},
		}, nil))(s)
		c.opened = append(c.opened, subscriber)
		return subscriber
	}
	return c
}

// declare creates a handler's queues on RabbitMQ, and its topic on Kafka.
func (s *shop) declare(r route) {
	v := s.stock
	if v.clients.areKafkas() {
		v.clients = openKafka // Unlike watermill-kafka, it waits until a new topic has its leaders.
	}
	c := s.connectAs(v)
	require.NoError(s, c.subscriberFor(r).(message.SubscribeInitializer).SubscribeInitialize(s.prefix+r.topic))
	require.NoError(s, c.close())
}

// createGroup follows step 1 of "Adding a handler".
func (s *shop) createGroup(r route) {
	switch s.stock.clients {
	case openRabbitMQ:
		s.declare(r)
	case unchangedAMQP: // It has no Config.Topics.
		require.Contains(s, changingSection(s.T, "Changing a live service"), "`SubscribeInitialize`")
		s.declare(r)
	default:
		s.server.createGroup(r.group)
	}
}

func (s *shop) deleteGroup(r route) {
	if s.stock.clients == unchangedAMQP {
		testdb.Must(s.server.(rabbitMQ).channel.QueueDelete(r.queue(), false, false, false))(s)
	} else {
		s.server.deleteGroup(r.topic, r.group)
	}
}

// discardBacklog follows that step of "Replaying by a resend" for stock, which must have stopped.
func (s *shop) discardBacklog() {
	if s.stock.clients != unchangedAMQP {
		s.server.discardBacklog(lostMessagesSection(s.T, "Replaying by a resend"))
		return
	}
	q := s.server.(rabbitMQ)
	q.length(stockRoute.queue()) // waits until the queue has no consumers
	testdb.Must(q.channel.QueuePurge(stockRoute.queue(), false))(s)
}

// tryRepair runs poisoned for a service's first handler, with the flags that "On Watermill's own clients" adds.
func (s *shop) tryRepair(v service, command string) (string, error) {
	args := strings.Fields(command)
	isRequeue := args[0] == "requeue"
	if isRequeue {
		args = append(args, "--any-order") // Sales have no stale rejection, and their order does not matter.
	}
	switch {
	case v.clients == unchangedAMQP:
		args = append(args, "--queue", s.poisonTopicOf(v.name)+"_"+v.name)
		if isRequeue {
			args = append(args, "--to-queue", v.routes[0].queue())
		}
	case v.clients == unchangedKafka && isRequeue:
		args = append(args, "--to-group", s.prefix+v.routes[0].group, "--partitioner", "fnv1a")
	}
	return s.tryPoisoned(v.name, args...)
}

// repair is tryRepair that must succeed. On Kafka, it confirms a requeue for all groups.
func (s *shop) repair(v service, command string) string {
	s.Helper()
	if v.clients.areKafkas() && strings.HasPrefix(command, "requeue") {
		command += " --all-groups"
	}
	output, err := s.tryRepair(v, command)
	require.NoError(s, err, "poisoned %s\n%s", command, output)
	return output
}
