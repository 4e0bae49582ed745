package broker_test

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestEventThatNobodyReadsBlocksNoLaterEventOfItsEntity(t *testing.T) {
	t.Parallel()
	type noted struct{}
	type paid struct{}
	onEachBroker(t, func(t *testing.T, s server) {
		const orders = 10
		unread, _ := newTopic(t, s.url, topicOptions{shards: 1})
		read, group := newTopic(t, s.url, topicOptions{shards: 1})
		publisher, subscriber := openClients(t, s, broker.Config{
			Group: group, Shards: 1, Topics: map[string][]string{unread: {}, read: {group}},
		})
		db, log := testdb.Open(t, testdb.SQLite), logs.NewRecorder()
		store := testdb.Must(deduplicator.Open(t.Context(), db))(t)
		outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxLogger(log))
		for order := range orders {
			bus := testdb.Must(cqrs.NewEventBusWithConfig(outbox.Publisher(), cqrs.EventBusConfig{
				Marshaler: cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
				GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) {
					return map[string]string{"noted": unread, "paid": read}[p.EventName], nil
				},
				OnPublish: func(p cqrs.OnEventSendParams) error {
					p.Message.Metadata.Set("entity", strconv.Itoa(order))
					return nil
				},
			}))(t)
			tx := testdb.Must(db.BeginTx(t.Context(), nil))(t)
			ctx := middleware.WithTx(t.Context(), tx)
			require.NoError(t, errors.Join(bus.Publish(ctx, noted{}), bus.Publish(ctx, paid{}), middleware.Commit(ctx)))
		}
		defer async.Background(t.Context(), func(ctx context.Context) { _ = outbox.Run(ctx) })()

		messages := testdb.Must(subscriber.Subscribe(t.Context(), read))(t)
		for arrived := map[string]bool{}; len(arrived) < orders; {
			arrived[receiveAndAck(t, messages).Metadata.Get("entity")] = true
		}
		testdb.Await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
		require.Empty(t, log.Errors())
	})
}

func TestRabbitMQDiscardsOnlyOrdinaryMessagesAndOnlyWhileATopicHasNoReader(t *testing.T) {
	t.Parallel()
	for name, exchangeExists := range map[string]bool{"no exchange": false, "permanent exchange": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				s := server{url: services.Value(t, services.AMQP4), watermill: watermill}
				topic, group := newTopic(t, s.url, topicOptions{shards: 1})
				if exchangeExists {
					declareExchange(t, s.url, topic, amqp.ExchangeFanout)
				}
				publisher, subscriber := openClients(t, s, broker.Config{
					Group: group, Shards: 1, Topics: map[string][]string{topic: nil},
				})
				require.NoError(t, publisher.Publish(topic, event("a", "1"), event("a", "2")))
				require.ErrorIs(t, publisher.Publish(topic+"typo", event("a", "3")), broker.ErrUnknownTopic)
				err := publisher.Publish(topic, event("a", "4"), deadLetter("5", "failed"))
				require.ErrorIs(t, err, broker.ErrUnknownTopic)

				messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
				require.NoError(t, publisher.Publish(topic, event("a", "6")))
				require.Equal(t, "6", receiveAndAck(t, messages).UUID)

				require.NoError(t, subscriber.Close())
				rabbitmq.Drop(t, s.url, topic, 1, strings.ReplaceAll(group, ".", ":"))
				app.Await(t, "a publish after the last group has gone", func() bool {
					return publisher.Publish(topic, event("a", "7"), event("a", "8")) == nil
				})
			})
		})
	}
}

// Another service may read that exchange, and no group can ever subscribe to it.
func TestMessagesForAnExchangeOfAnotherTypeAreNotDiscarded(t *testing.T) {
	t.Parallel()
	s := server{url: services.Value(t, services.AMQP4)}
	topic, _ := newTopic(t, s.url, topicOptions{shards: 1})
	declareExchange(t, s.url, topic, amqp.ExchangeTopic)
	publisher, _ := openClients(t, s, broker.Config{Topics: map[string][]string{topic: nil}})
	require.ErrorIs(t, publisher.Publish(topic, event("a", "1")), broker.ErrUnknownTopic)
}

func declareExchange(t *testing.T, url, name, kind string) {
	t.Helper()
	channel := testdb.Must(brokers.Open(amqp.Dial(url))(t).Channel())(t)
	require.NoError(t, channel.ExchangeDeclare(name, kind, true, false, false, false, nil))
}

// sharedTopic is a Kafka topic with one partition, which another team changes.
type sharedTopic struct {
	*testing.T
	name      string
	addresses []string
	admin     sarama.ClusterAdmin
	config    broker.Config
	log       *logs.Recorder
}

func newSharedTopic(t *testing.T, watermill bool) *sharedTopic {
	name, group := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
	addresses := strings.Split(services.Value(t, services.Kafka), ",")
	return &sharedTopic{
		T: t, name: name, addresses: addresses, admin: brokers.Open(sarama.NewClusterAdmin(addresses, nil))(t),
		log: logs.NewRecorder(),
		config: broker.Config{
			WatermillClients: watermill, Group: group, Shards: 1, Key: ordering.FromMetadata("entity"),
			Topics: map[string][]string{name: {group}},
		},
	}
}

func (s *sharedTopic) open() (*broker.Publisher, *broker.Subscriber) {
	s.Helper()
	publisher, subscriber, err := broker.Open(kafkaURL(s.T), s.config, s.log)
	return brokers.Open(publisher, err)(s), brokers.Open(subscriber, err)(s)
}

func (s *sharedTopic) awaitPartitions(count int) {
	app.Await(s.T, "the topic to change", func() bool {
		return len(testdb.Must(s.admin.DescribeTopics([]string{s.name}))(s)[0].Partitions) == count
	})
}

// addPartition adds a second partition with a record whose payload is 1.
func (s *sharedTopic) addPartition() {
	require.NoError(s, s.admin.CreatePartitions(s.name, 2, nil, false))
	s.awaitPartitions(2)
	entity := "a"
	for ordering.Shard(entity, 2) != 1 {
		entity += "a"
	}
	theirs := brokers.Open(kafkashard.NewPublisher(kafkashard.Config{Brokers: s.addresses, Key: s.config.Key}, nil))(s)
	require.NoError(s, theirs.Publish(s.name, brokers.Event(entity, "1")))
}

func (s *sharedTopic) remove() {
	require.NoError(s, s.admin.DeleteTopic(s.name))
	s.awaitPartitions(0)
}

func (s *sharedTopic) hasLogged(text string) bool {
	return slices.ContainsFunc(s.log.Errors(), func(e logs.Entry) bool { return strings.Contains(e.Err.Error(), text) })
}

func (s *sharedTopic) awaitWarning(text string) {
	s.Helper()
	app.Await(s.T, "the warning "+text, func() bool { return s.hasLogged(text) })
}

func TestKafkaKeepsTheMessagesOfATopicWithoutReadersAndNeedsTheTopic(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		topic := newSharedTopic(t, watermill)
		topic.config.Topics[topic.name] = nil
		publisher, subscriber := topic.open()
		require.NoError(t, publisher.Publish(topic.name, event("a", "early")))
		require.Equal(t, "early", receiveAndAck(t, testdb.Must(subscriber.Subscribe(t.Context(), topic.name))(t)).UUID)
		require.NoError(t, subscriber.Close())

		publisher, _ = topic.open()
		topic.remove()
		require.ErrorIs(t, publisher.Publish(topic.name, event("a", "late")), broker.ErrUnknownTopic)
	})
}

func TestAfterPartitionsWereAddedAConsumerStartsAndItsPublisherRefuses(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		topic := newSharedTopic(t, watermill)
		topic.open()
		require.Empty(t, topic.log.Errors())
		topic.addPartition()

		publisher, _ := topic.open()
		require.True(t, topic.hasLogged("2 partitions"))
		require.ErrorIs(t, publisher.Publish(topic.name, event("a", "listed")), ordering.ErrShards)

		// The same holds for a topic that the service subscribes to, but does not list in its config.
		other, _ := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
		topic.config.Topics = map[string][]string{other: {topic.config.Group}}
		publisher, subscriber := topic.open()
		reader := brokers.ReadAhead(t, subscriber, topic.name, brokers.DefaultWindow)
		reader.WantPayloadsFromTo(1, 1) // The record that addPartition has published.
		reader.AwaitWarning("2 partitions")
		require.ErrorIs(t, publisher.Publish(topic.name, event("a", "subscribed")), ordering.ErrShards)
		require.NoError(t, publisher.Publish(other, event("a", "unchanged")))
	})
}

// The member that reads the other topic joins first, so it leads the group, and only it can assign the new partition.
func TestRunningConsumerReadsAnAddedPartitionAndWarns(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		topic := newSharedTopic(t, watermill)
		other, _ := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
		publisher, subscriber := topic.open()
		var messages <-chan *message.Message
		for _, name := range []string{other, topic.name} {
			messages = testdb.Must(subscriber.Subscribe(t.Context(), name))(t)
			require.NoError(t, publisher.Publish(name, event("a", "before")))
			receiveAndAck(t, messages)
		}
		topic.addPartition()
		require.Equal(t, "1", receiveAndAck(t, messages).Metadata.Get(kafkashard.PartitionMetadata))
		topic.awaitWarning("had 1 partitions and has 2 now")

		if watermill { // Its publisher must not learn of the partition together with the subscriber.
			for entity := range 10 {
				require.NoError(t, publisher.Publish(topic.name, event(strconv.Itoa(entity), "after")))
				require.Equal(t, "0", receiveAndAck(t, messages).Metadata.Get(kafkashard.PartitionMetadata))
			}
		}
	})
}

func TestWatermillPublisherRefusesAddedPartitionsWhileItRunsAndWarnsAfterARestart(t *testing.T) {
	t.Parallel()
	topic := newSharedTopic(t, watermillClients)
	topic.config.WatermillKafka = func(settings *sarama.Config) {
		settings.Metadata.Full, settings.Metadata.RefreshFrequency = false, 200*time.Millisecond
	}
	running, _ := topic.open()
	require.NoError(t, running.Publish(topic.name, event("a", "1")))
	require.Empty(t, topic.log.Errors())
	topic.addPartition()
	app.Await(t, "the running publisher to refuse", func() bool {
		return errors.Is(running.Publish(topic.name, event("a", "2")), ordering.ErrShards)
	})

	topic.config.Topics, topic.log = nil, logs.NewRecorder()
	restarted, _ := topic.open()
	require.NoError(t, restarted.Publish(topic.name, event("a", "3")))
	require.NoError(t, restarted.Publish(topic.name, event("a", "4")))
	require.Len(t, topic.log.Errors(), 1)
	require.True(t, topic.hasLogged("Config.Topics"))
}

func TestTopicThatIsCreatedAgainUnderARunningConsumerIsReported(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		topic := newSharedTopic(t, watermill)
		publisher, subscriber := topic.open()
		require.NoError(t, publisher.Publish(topic.name, brokers.Series("a", 10)...))
		messages := testdb.Must(subscriber.Subscribe(t.Context(), topic.name))(t)
		brokers.Take(t, messages, 10)
		require.False(t, topic.hasLogged("created again"))

		require.NoError(t, topic.admin.DeleteTopic(topic.name))
		app.Await(t, "the new topic", func() bool {
			return subscriber.SubscribeInitialize(topic.name) == nil &&
				publisher.Publish(topic.name, brokers.Series("a", 30)...) == nil
		})
		topic.awaitWarning("deleted and created again")
		for string(receiveAndAck(t, messages).Payload) != "30" {
		}
	})
}
