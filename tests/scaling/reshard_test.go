package scaling_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// These tests follow docs/operations/resharding.md.

// topicLayout is a topic with a number of shards.
type topicLayout struct {
	name       string
	publisher  message.Publisher
	subscriber func() message.Subscriber

	// mark notes the topic's end offsets. Its result reports whether the group has passed them.
	mark func() (passed func() bool)
}

func (l topicLayout) publish(messages ...*message.Message) error {
	return l.publisher.Publish(l.name, messages...)
}

func TestReshardingByANewTopicKeepsOrder(t *testing.T) {
	t.Parallel()
	t.Run("kafka", func(t *testing.T) {
		t.Parallel()
		group := "shop-" + watermill.NewShortUUID()
		moveToNewTopic(t, testdb.Create(t, testdb.PGX), kafkaTopic(t, group, 2), kafkaTopic(t, group, 5))
	})
	t.Run("sql", func(t *testing.T) {
		t.Parallel()
		testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
			moveToNewTopic(t, database, sqlTopic(t, database, 2), sqlTopic(t, database, 5))
		})
	})
}

func moveToNewTopic(t *testing.T, database *testdb.Database, from, to topicLayout) {
	both := func(messages ...*message.Message) error {
		if err := from.publish(messages...); err != nil {
			return err
		}
		return to.publish(messages...)
	}
	s := newShop(t, database, from.publish)
	stopOld := s.consume(from.name, from.subscriber(), lagging)
	s.advance()

	require.NoError(t, to.subscriber().(message.SubscribeInitializer).SubscribeInitialize(to.name))
	s.deployPublishers(from.publish, both)
	app.Await(t, "the group to pass the old topic's end offsets", from.mark())
	s.consume(to.name, to.subscriber(), prompt)
	s.advance()
	stopOld()
	s.deployPublishers(both, to.publish)
	s.finish()
}

// While publishers are deployed, an entity's events alternate between the topics. No time to move the handlers is right.
func TestMovingThePublishersFirstReorders(t *testing.T) {
	t.Parallel()
	group := "shop-" + watermill.NewShortUUID()
	from, to := kafkaTopic(t, group, 2), kafkaTopic(t, group, 5)
	for number, topic := range []topicLayout{from, to, from, to} {
		require.NoError(t, topic.publish(app.Event("order", number+1)))
	}
	var order []string
	for _, topic := range []topicLayout{from, to} {
		messages := testdb.Must(topic.subscriber().Subscribe(t.Context(), topic.name))(t)
		for _, msg := range brokers.Take(t, messages, 2) {
			order = append(order, msg.Metadata.Get("number"))
		}
	}
	require.Equal(t, []string{"1", "3", "2", "4"}, order)
}

func kafkaTopic(t *testing.T, group string, shards int) topicLayout {
	addresses := strings.Split(services.Value(t, services.Kafka), ",")
	config := kafkashard.Config{Brokers: addresses, Group: group, Shards: shards, Key: app.Entity}
	name := "orders-" + watermill.NewShortUUID()
	mark := func() func() bool {
		client := brokers.Open(sarama.NewClient(addresses, nil))(t)
		admin := testdb.Must(sarama.NewClusterAdminFromClient(client))(t)
		partitions, ends := testdb.Must(client.Partitions(name))(t), map[int32]int64{}
		for _, partition := range partitions {
			ends[partition] = testdb.Must(client.GetOffset(name, partition, sarama.OffsetNewest))(t)
		}
		return func() bool {
			offsets := testdb.Must(admin.ListConsumerGroupOffsets(group, map[string][]int32{name: partitions}))(t)
			for partition, end := range ends {
				if offsets.GetBlock(name, partition).Offset < end {
					return false
				}
			}
			return true
		}
	}
	return topicLayout{
		name: name, mark: mark, publisher: brokers.Open(kafkashard.NewPublisher(config, nil))(t),
		subscriber: func() message.Subscriber { return brokers.Open(kafkashard.NewSubscriber(config, nil))(t) },
	}
}

func sqlTopic(t *testing.T, database *testdb.Database, shards int) topicLayout {
	db := database.Open(t)
	db.SetMaxOpenConns(shards + 3)
	config := sqlshard.Config{DB: db, Group: "shop", Shards: shards, Key: app.Entity, PollInterval: 20 * time.Millisecond}
	name := fmt.Sprint("orders-", shards)
	mark := func() func() bool {
		var behind []string
		for shard := range shards {
			row := fmt.Sprintf(" WHERE topic = '%s' AND shard = %d", name, shard)
			end := testdb.Count(t, db, "SELECT last_offset FROM sqlshard_shards"+row)
			behind = append(behind, fmt.Sprintf("(SELECT COUNT(*) FROM sqlshard_groups%s AND acked_offset < %d)", row, end))
		}
		return func() bool { return testdb.Count(t, db, "SELECT "+strings.Join(behind, " + ")) == 0 }
	}
	return topicLayout{
		name: name, mark: mark, publisher: brokers.Open(sqlshard.NewPublisher(config, nil))(t),
		subscriber: func() message.Subscriber { return brokers.Open(sqlshard.NewSubscriber(config, nil))(t) },
	}
}

func TestReshardingByANewGroupKeepsOrderUnderABacklog(t *testing.T) {
	t.Parallel()
	const oldShards, newShards, prefetch = 2, 4, 10
	url, topic := services.Value(t, services.AMQP4), "orders-"+watermill.NewShortUUID()
	t.Cleanup(func() {
		rabbitmq.Drop(t, url, topic, oldShards, "old")
		rabbitmq.Drop(t, url, topic, newShards, "new")
	})
	config := amqpshard.Config{URLs: []string{url}, Key: app.Entity, Prefetch: prefetch}
	initialize := func(group string, shards int) *amqpshard.Subscriber {
		config.Group, config.Shards = group, shards
		subscriber := brokers.Open(amqpshard.NewSubscriber(config, nil))(t)
		require.NoError(t, subscriber.SubscribeInitialize(topic))
		return subscriber
	}
	channel := testdb.Must(brokers.Open(amqp.Dial(url))(t).Channel())(t)
	ready := func(group string, shard int) int {
		name := fmt.Sprintf("%s.%s.%03d", topic, group, shard)
		return testdb.Must(channel.QueueDeclarePassive(name, true, false, false, false, nil))(t).Messages
	}

	old := initialize("old", oldShards)
	layout := topicLayout{name: topic, publisher: brokers.Open(amqpshard.NewPublisher(config, nil))(t)}
	s := newShop(t, testdb.Create(t, testdb.PGX), layout.publish)
	stopOld := s.consume(topic, old, lagging)
	s.advance()

	next := initialize("new", newShards)
	for shard := range oldShards {
		app.Await(t, "the old queue to be no longer than its new ones", func() bool {
			copies := 0
			for part := shard; part < newShards; part += oldShards {
				copies += ready("new", part)
			}
			backlog := ready("old", shard)
			require.Positive(t, backlog, "the test must keep the old queues from becoming empty")
			return backlog+prefetch <= copies // AMQP does not count the unacknowledged messages.
		})
	}
	s.consume(topic, next, prompt)
	s.advance()
	stopOld()
	s.finish()
}
