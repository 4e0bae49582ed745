// Package poisoned_test repairs poison queues on real brokers, with broker.PoisonQueue and the command poisoned.
package poisoned_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	watermillamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const shards = 2

// The kinds of client.
const (
	config           = "config"
	existingQuorum   = "quorum"
	consistentHash   = "hash"
	open             = "Open"
	watermillClients = "WatermillClients"
)

var byOrder = ordering.FromMetadata("order_id")

// setUp is a service's way to its broker.
type setUp struct {
	server  services.Name
	clients string
}

var (
	shardsOn3 = setUp{services.AMQP, open}
	shardsOn4 = setUp{services.AMQP4, open}
	quorumOn4 = setUp{services.AMQP4, existingQuorum}
	kafka     = setUp{services.Kafka, open}
)

func (s setUp) String() string { return string(s.server) + "-" + s.clients }
func (s setUp) isKafka() bool  { return s.server == services.Kafka }
func (s setUp) isUnsharded() bool {
	return !s.isKafka() && (s.clients == config || s.clients == existingQuorum)
}

// onSetUps runs test on one set-up for each broker, and in the long form on all of them.
func onSetUps(t *testing.T, test func(r *rig)) {
	setUps := []setUp{shardsOn3, quorumOn4, kafka}
	if need.Long() {
		setUps = []setUp{kafka, {services.Kafka, config}, {services.Kafka, watermillClients}}
		for _, clients := range []string{config, open, watermillClients, existingQuorum, consistentHash} {
			setUps = append(setUps, setUp{services.AMQP, clients}, setUp{services.AMQP4, clients})
		}
	}
	on(t, setUps, test)
}

func skipUnlessLong(t *testing.T) {
	t.Helper()
	if !need.Long() {
		t.Skip("it is slow: set TEST_LONG=1")
	}
}

func on(t *testing.T, setUps []setUp, test func(r *rig)) {
	t.Parallel()
	for _, s := range setUps {
		t.Run(s.String(), func(t *testing.T) {
			t.Parallel()
			test(newRig(t, s))
		})
	}
}

type subscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// rig is the service "stock" with topics that do not exist yet. On RabbitMQ it has a virtual host of its own.
type rig struct {
	testing.TB
	setUp
	url, vhost                string
	topic, poisonTopic, group string
	publisher                 message.Publisher
	subscriber                subscriber

	// These apply to the clients that connect makes, and may be nil.
	logger watermill.LoggerAdapter
	adjust func(*broker.Config)
}

func newRig(t testing.TB, s setUp) *rig {
	r := &rig{TB: t, setUp: s, url: services.Value(t, s.server), topic: "orders"}
	if s.isKafka() {
		r.url, r.topic = "kafka://"+r.url, "orders-"+watermill.NewShortUUID()
	} else {
		r.vhost = watermill.NewShortUUID()
		r.url = r.url[:strings.LastIndex(r.url, "/")+1] + r.vhost
		r.manage(http.MethodPut, "vhosts/"+r.vhost, "{}")
		t.Cleanup(func() { r.manage(http.MethodDelete, "vhosts/"+r.vhost, noBody) })
	}
	return r.service("stock", r.url)
}

// service returns the rig of a service that reads the same topic.
func (r *rig) service(name, url string) *rig {
	s := *r
	s.url, s.group, s.poisonTopic = url, name, r.topic+"."+name+".poison"
	if r.isKafka() {
		s.group = r.topic + "." + name
	}
	var err error
	s.publisher, s.subscriber, err = s.connect()
	require.NoError(r, err)
	r.Cleanup(func() { require.NoError(r, errors.Join(s.publisher.Close(), s.subscriber.Close())) })
	return &s
}

// otherGroup returns the rig of another group that has read the topic, and has the same poison topic.
func (r *rig) otherGroup(name string) *rig {
	other := r.service(name, r.url)
	other.poisonTopic = r.poisonTopic
	other.createTopics(r.topic)
	return other
}

func (r *rig) brokers() []string { return strings.Split(strings.TrimPrefix(r.url, "kafka://"), ",") }

func (r *rig) config() broker.Config {
	c := broker.Config{Group: r.group, Shards: shards, Key: byOrder, WatermillClients: r.clients == watermillClients}
	if r.adjust != nil {
		r.adjust(&c)
	}
	return c
}

func (r *rig) connect() (message.Publisher, subscriber, error) {
	switch {
	case r.clients == open || r.clients == watermillClients:
		return broker.Open(r.url, r.config(), r.logger)
	case r.isKafka():
		reading := kafkashard.SubscriberConfig(r.brokers(), r.group)
		reading.InitializeTopicDetails = &sarama.TopicDetail{NumPartitions: shards, ReplicationFactor: 1}
		publisher, err1 := kafkashard.NewWatermillPublisher(kafkashard.PublisherConfig(r.brokers()), byOrder, nil)
		subscriber, err2 := kafkashard.NewWatermillSubscriber(reading, kafkashard.WatermillOptions{}, r.logger)
		return publisher, subscriber, errors.Join(err1, err2)
	}
	publisher, err1 := amqpshard.NewWatermillPublisher(r.amqpConfig(), byOrder, nil)
	subscriber, err2 := amqpshard.NewWatermillSubscriber(r.amqpConfig(), amqpshard.WatermillOptions{}, r.logger)
	return publisher, subscriber, errors.Join(err1, err2)
}

func (r *rig) amqpConfig() watermillamqp.Config {
	c := watermillamqp.NewDurablePubSubConfig(r.url, watermillamqp.GenerateQueueNameTopicNameWithSuffix(r.group))
	c.Publish.ConfirmDelivery = true
	switch r.clients {
	case existingQuorum:
		c.Queue.Arguments = amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum}
	case consistentHash:
		c = amqpshard.WithConsistentHash(c, r.group, shards)
	}
	return c
}

const noBody = ""

// manage calls RabbitMQ's management API.
func (r *rig) manage(method, path, body string) {
	r.Helper()
	api := need.Variable(r, "TEST_"+strings.ToUpper(string(r.server))+"_MANAGEMENT_URL") + "/api/"
	ctx := context.WithoutCancel(r.Context()) // Cleanups call it too.
	request := testdb.Must(http.NewRequestWithContext(ctx, method, api+path, strings.NewReader(body)))(r)
	request.Header.Set("Content-Type", "application/json")
	request.Close = true
	response := testdb.Must(http.DefaultClient.Do(request))(r)
	defer func() { _ = response.Body.Close() }()
	text := testdb.Must(io.ReadAll(response.Body))(r)
	require.Less(r, response.StatusCode, http.StatusMultipleChoices, "%s %s: %s", method, path, text)
}

func (r *rig) channel() *amqp.Channel {
	conn := testdb.Must(amqp.Dial(r.url))(r)
	r.Cleanup(func() { _ = conn.Close() })
	return testdb.Must(conn.Channel())(r)
}

func (r *rig) admin() sarama.ClusterAdmin {
	admin := testdb.Must(sarama.NewClusterAdmin(r.brokers(), sarama.NewConfig()))(r)
	r.Cleanup(func() { _ = admin.Close() })
	return admin
}

// createTopics leaves the topics as a service does that has run and stopped.
func (r *rig) createTopics(topics ...string) {
	r.Helper()
	for _, topic := range topics {
		if r.clients == existingQuorum { // Watermill's subscriber leaves it the default delivery limit.
			earlier := testdb.Must(watermillamqp.NewSubscriber(r.amqpConfig(), watermill.NopLogger{}))(r)
			require.NoError(r, errors.Join(earlier.SubscribeInitialize(topic), earlier.Close()))
		}
		require.NoError(r, r.subscriber.SubscribeInitialize(topic))
		if !r.isKafka() {
			continue
		}
		admin := r.admin()
		r.Cleanup(func() { _ = admin.DeleteTopic(topic) })
		brokers.AwaitLeaders(r, r.brokers(), topic)
		if topic == r.topic {
			r.await("the group's offset", func() bool {
				offsets := map[string]map[int32]sarama.OffsetAndMetadata{topic: {0: {LeaderEpoch: -1}}}
				response, err := admin.AlterConsumerGroupOffsets(r.group, offsets, nil)
				return err == nil && errors.Is(response.Errors[topic][0], sarama.ErrNoError)
			})
		}
	}
}

func (r *rig) await(what string, isDone func() bool) {
	r.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !isDone(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			r.Fatalf("timeout: %s", what)
		}
	}
}

// reader returns who reads a topic for this service.
func (r *rig) reader(topic string) envelope.Origin {
	if r.isUnsharded() {
		return envelope.Origin{Queue: topic + "_" + r.group}
	}
	return envelope.Origin{Group: r.group}
}

// queue treats any topic as a poison queue, which also shows what has been requeued to it.
func (r *rig) queue(topic string, options broker.PoisonOptions) *broker.PoisonQueue {
	options.Queue, options.Unmarked = r.reader(topic).Queue, topic != r.poisonTopic
	return testdb.Must(broker.NewPoisonQueue(r.url, r.config(), topic, options))(r)
}

func (r *rig) poisonQueue() *broker.PoisonQueue {
	return r.queue(r.poisonTopic, broker.PoisonOptions{})
}

func collect(ctx context.Context, queue *broker.PoisonQueue) (letters []broker.DeadLetter, _ error) {
	for letter, err := range queue.List(ctx, nil) {
		if err != nil {
			return nil, err
		}
		letters = append(letters, letter)
	}
	return letters, nil
}

func (r *rig) list(topic string) []broker.DeadLetter {
	r.Helper()
	return testdb.Must(collect(r.Context(), r.queue(topic, broker.PoisonOptions{})))(r)
}

// joinedUUIDs returns those of a topic's messages, joined.
func (r *rig) joinedUUIDs(topic string) (all string) {
	r.Helper()
	for _, letter := range r.list(topic) {
		all += letter.Message.UUID
	}
	return all
}

// requeue requeues the selected dead letters, and returns their number.
func (r *rig) requeue(selects func(broker.DeadLetter) bool) int {
	r.Helper()
	return testdb.Must(r.poisonQueue().Requeue(r.Context(), selects, broker.RepairOptions{}))(r)
}

// requeueAll requeues all dead letters, and returns their number.
func (r *rig) requeueAll() int {
	r.Helper()
	return r.requeue(nil)
}

func withUUID(uuid string) func(broker.DeadLetter) bool {
	return func(letter broker.DeadLetter) bool { return letter.Message.UUID == uuid }
}

func event(id, order string) *message.Message {
	msg := message.NewMessage(id, []byte("paid"))
	msg.Metadata = message.Metadata{"event_id": id, "order_id": order, "version": "1"}
	return msg
}

// failed gives a message the fields of a dead letter.
func (r *rig) failed(msg *message.Message) *message.Message {
	msg.Metadata[envelope.PoisonedReason], msg.Metadata[envelope.PoisonedHandler] = "broken", "reserve"
	msg.Metadata[envelope.PoisonedTopic], msg.Metadata[envelope.PoisonedSubscriber] = r.topic, r.reader(r.topic).Field("test")
	return msg
}

// poisonEachCharacter stores a dead letter of one order for each character of uuids.
func (r *rig) poisonEachCharacter(uuids string) {
	r.Helper()
	for id := range strings.SplitSeq(uuids, "") {
		require.NoError(r, r.publisher.Publish(r.poisonTopic, r.failed(event(id, "order-7"))))
	}
}

// createAndPoison1234 creates both topics, and poisons the events "1" to "4".
func (r *rig) createAndPoison1234() {
	r.Helper()
	r.createTopics(r.topic, r.poisonTopic)
	r.poisonEachCharacter("1234")
}
