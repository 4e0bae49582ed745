package poisonqueue_test

import (
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	watermillamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/examples/poisonqueue"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

const (
	rabbitMQ3 = "TEST_AMQP_URL"
	rabbitMQ4 = "TEST_AMQP4_URL"
	kafka     = "TEST_KAFKA_BROKERS"

	shards = 2
)

// The kinds of client.
const (
	config           = "Watermill's config"
	existingQuorum   = "existing quorum queue"
	consistentHash   = "WithConsistentHash"
	open             = "broker.Open"
	watermillClients = "WatermillClients"
)

var byOrder = ordering.FromMetadata("order_id")

// setUp is a service's way to its broker. Its fields are exported for a child process.
type setUp struct{ Server, Clients, Topic string }

type subscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// rig is a set-up with topics of its own, which do not exist yet.
type rig struct {
	*testing.T
	setUp
	publisher  message.Publisher
	subscriber subscriber
}

// onSetUps runs test on one set-up for each broker, and on all of them if TEST_LONG is set.
func onSetUps(t *testing.T, test func(r *rig)) {
	t.Parallel()
	setUps := map[string][]string{rabbitMQ4: {existingQuorum}, kafka: {open}}
	if need.Long() {
		all := []string{config, open, watermillClients, existingQuorum, consistentHash}
		setUps = map[string][]string{rabbitMQ3: all, rabbitMQ4: all, kafka: all[:3]}
	}
	for server, kinds := range setUps {
		for _, clients := range kinds {
			t.Run(server+", "+clients, func(t *testing.T) {
				t.Parallel()
				testdb.Server(t, server)
				r := &rig{T: t, setUp: setUp{Server: server, Clients: clients, Topic: "orders-" + watermill.NewShortUUID()}}
				t.Cleanup(r.deleteTopics)
				var err error
				r.publisher, r.subscriber, err = r.connect()
				testdb.NoError(t, err)
				t.Cleanup(func() { testdb.NoError(t, errors.Join(r.publisher.Close(), r.subscriber.Close())) })
				test(r)
			})
		}
	}
}

func (s setUp) address() string     { return os.Getenv(s.Server) }
func (s setUp) brokers() []string   { return strings.Split(s.address(), ",") }
func (s setUp) poisonTopic() string { return s.Topic + ".poison" }

func (s setUp) connect() (message.Publisher, subscriber, error) {
	url, group := s.address(), "stock"
	if s.Server == kafka {
		url, group = "kafka://"+url, s.Topic
	}
	switch {
	case s.Clients == open || s.Clients == watermillClients:
		return broker.Open(url, broker.Config{Group: group, Shards: shards, Key: byOrder, WatermillClients: s.Clients != open}, nil)
	case s.Server == kafka:
		reading := kafkashard.SubscriberConfig(s.brokers(), group)
		reading.InitializeTopicDetails = &sarama.TopicDetail{NumPartitions: shards, ReplicationFactor: 1}
		publisher, err1 := kafkashard.NewWatermillPublisher(kafkashard.PublisherConfig(s.brokers()), byOrder, nil)
		subscriber, err2 := kafkashard.NewWatermillSubscriber(reading, kafkashard.WatermillOptions{}, nil)
		return publisher, subscriber, errors.Join(err1, err2)
	}
	publisher, err1 := amqpshard.NewWatermillPublisher(s.amqpConfig(), byOrder, nil)
	subscriber, err2 := amqpshard.NewWatermillSubscriber(s.amqpConfig(), amqpshard.WatermillOptions{}, nil)
	return publisher, subscriber, errors.Join(err1, err2)
}

func (s setUp) amqpConfig() watermillamqp.Config {
	c := watermillamqp.NewDurablePubSubConfig(s.address(), watermillamqp.GenerateQueueNameTopicNameWithSuffix("stock"))
	c.Publish.ConfirmDelivery = true
	switch s.Clients {
	case existingQuorum:
		c.Queue.Arguments = amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum}
	case consistentHash:
		c = amqpshard.WithConsistentHash(c, "stock", shards)
	}
	return c
}

// queue gives the recipe's view of any topic.
func (s setUp) queue(topic string) poisonqueue.Queue {
	switch {
	case s.Server == kafka:
		return poisonqueue.Kafka{Brokers: s.brokers(), Topic: topic, Group: topic + "-requeue"}
	case s.Clients == config || s.Clients == existingQuorum:
		return poisonqueue.RabbitMQ{URL: s.address(), Name: topic + "_stock"}
	}
	return poisonqueue.RabbitMQ{URL: s.address(), Name: topic + ".stock"}
}

func (s setUp) poisonQueue() poisonqueue.Queue { return s.queue(s.poisonTopic()) }

func (r *rig) create(topic string) {
	r.Helper()
	if r.Clients == existingQuorum { // Watermill's subscriber leaves it the default delivery limit.
		earlier := testdb.Must(watermillamqp.NewSubscriber(r.amqpConfig(), watermill.NopLogger{}))(r)
		testdb.NoError(r, errors.Join(earlier.SubscribeInitialize(topic), earlier.Close()))
	}
	testdb.NoError(r, r.subscriber.SubscribeInitialize(topic))
	r.await("the topic", func() bool { // Kafka elects the leaders later.
		_, err := poisonqueue.List(r.Context(), r.queue(topic))
		return err == nil
	})
}

// deleteTopics ignores what it cannot delete.
func (r *rig) deleteTopics() {
	if r.Server == kafka {
		admin := testdb.Must(sarama.NewClusterAdmin(r.brokers(), sarama.NewConfig()))(r)
		_ = errors.Join(admin.DeleteTopic(r.Topic), admin.DeleteTopic(r.poisonTopic()), admin.Close())
		return
	}
	conn := testdb.Must(amqp.Dial(r.address()))(r)
	defer func() { _ = conn.Close() }()
	ch := testdb.Must(conn.Channel())(r)
	for _, topic := range []string{r.Topic, r.poisonTopic()} {
		for _, suffix := range []string{"_stock", ".stock.000", ".stock.001", ".stock.unrouted"} {
			_, _ = ch.QueueDelete(topic+suffix, false, false, false)
		}
		for _, suffix := range []string{"", ".stock", ".stock.unrouted.2"} {
			_ = ch.ExchangeDelete(topic+suffix, false, false)
		}
	}
}

func (r *rig) await(what string, isDone func() bool) {
	r.Helper()
	for deadline := time.Now().Add(time.Minute); !isDone(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			r.Fatalf("timeout: %s", what)
		}
	}
}

func (r *rig) list(topic string) []*message.Message {
	r.Helper()
	return testdb.Must(poisonqueue.List(r.Context(), r.queue(topic)))(r)
}

// uuids returns those of a topic's messages, joined.
func (r *rig) uuids(topic string) (all string) {
	r.Helper()
	for _, msg := range r.list(topic) {
		all += msg.UUID
	}
	return all
}

func (r *rig) requeue(selects func(*message.Message) bool) int {
	r.Helper()
	return testdb.Must(poisonqueue.Requeue(r.Context(), r.poisonQueue(), r.publisher, selects))(r)
}

func event(id, order string) *message.Message {
	msg := message.NewMessage(id, []byte("paid"))
	msg.Metadata = message.Metadata{"event_id": id, "order_id": order, "version": "1"}
	return msg
}

func wantEqual[T any](t testing.TB, want, got T) {
	t.Helper()
	if !reflect.DeepEqual(want, got) {
		t.Fatalf("got %v, want %v", got, want)
	}
}
