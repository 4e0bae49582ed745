package scaling_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	stockamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	closeTimeout = time.Second // A lagging handler may never finish by itself.
	ownPrefetch  = 10
)

// variants returns the first of all, or each of them under TEST_LONG=1.
func variants[T any](all ...T) []T {
	if !need.Long() {
		return all[:1]
	}
	return all
}

// opener opens a client with the Group, Shards and Topics of a config.
type opener func(config broker.Config) (message.Publisher, message.Subscriber)

func byURL(t *testing.T, url, clients string) opener {
	return func(config broker.Config) (message.Publisher, message.Subscriber) {
		config.Key, config.CloseTimeout, config.WatermillClients = app.Entity, closeTimeout, clients == "watermill"
		if !config.WatermillClients {
			config.RabbitMQ = func(c *amqpshard.Config) { c.Prefetch = ownPrefetch }
		} else { // The plugin reads this far ahead by itself.
			config.WatermillAMQP = func(c *stockamqp.Config) { c.Consume.Qos.PrefetchCount = prefetch.Window }
		}
		publisher, subscriber, err := broker.Open(url, config, nil)
		return brokers.Open(publisher, err)(t), brokers.Open(subscriber, err)(t)
	}
}

// site is Kafka or a SQL database, with what an operator does there.
type site struct {
	open opener

	// mark notes a topic's end offsets. Its result reports whether the group has passed them.
	mark   func(topic, group string) (passed func() bool)
	shards func(topic string) int // 0 for a missing topic
	remove func(topic string)
	resize func(topic string) // allows newShards
}

func onKafkaAndSQL(t *testing.T, test func(t *testing.T, at site, s *shop)) {
	for _, clients := range variants("own", "watermill") {
		eachProtection(t, "kafka/"+clients, append(variants(readme, plain), plugin), func(t *testing.T, p protection) {
			at := kafkaSite(t, clients)
			test(t, at, newShop(t, testdb.Create(t, testdb.PGX), at.open, p))
		})
	}
	eachProtection(t, "sql", variants(plugin, plain), func(t *testing.T, p protection) {
		testdb.On(t, variants(testdb.Remote...), func(t *testing.T, database *testdb.Database) {
			at := sqlSite(t, database)
			test(t, at, newShop(t, database, at.open, p))
		})
	})
}

func kafkaSite(t *testing.T, clients string) site {
	addresses := services.Value(t, services.Kafka)
	settings := sarama.NewConfig()
	settings.Metadata.AllowAutoTopicCreation = false
	client := brokers.Open(sarama.NewClient(strings.Split(addresses, ","), settings))(t)
	admin := testdb.Must(sarama.NewClusterAdminFromClient(client))(t)
	at := site{open: byURL(t, "kafka://"+addresses, clients)}
	at.mark = func(topic, group string) func() bool {
		partitions, ends := testdb.Must(client.Partitions(topic))(t), map[int32]int64{}
		for _, partition := range partitions {
			ends[partition] = testdb.Must(client.GetOffset(topic, partition, sarama.OffsetNewest))(t)
		}
		return func() bool {
			offsets := testdb.Must(admin.ListConsumerGroupOffsets(group, map[string][]int32{topic: partitions}))(t)
			for partition, end := range ends {
				if offsets.GetBlock(topic, partition).Offset < end {
					return false
				}
			}
			return true
		}
	}
	at.shards = func(topic string) int {
		return len(testdb.Must(admin.DescribeTopics([]string{topic}))(t)[0].Partitions)
	}
	at.remove = func(topic string) {
		require.NoError(t, admin.DeleteTopic(topic))
		app.Await(t, "the topic to go", func() bool { return at.shards(topic) == 0 })
	}
	at.resize = func(topic string) {
		require.NoError(t, admin.CreatePartitions(topic, newShards, nil, false))
		app.Await(t, "the new partitions", func() bool { return at.shards(topic) == newShards })
		brokers.AwaitLeaders(t, strings.Split(addresses, ","), topic)
	}
	return at
}

func sqlSite(t *testing.T, database *testdb.Database) site {
	db := database.Open(t)
	db.SetMaxOpenConns(3*oldShards + newShards + 4)
	var at site
	at.open = func(c broker.Config) (message.Publisher, message.Subscriber) {
		config := sqlshard.Config{
			DB: db, Group: c.Group, Shards: c.Shards, Key: app.Entity,
			PollInterval: 50 * time.Millisecond, CloseTimeout: closeTimeout,
		}
		subscriber := brokers.Open(sqlshard.NewSubscriber(config, nil))(t)
		for topic := range c.Topics {
			require.NoError(t, subscriber.SubscribeInitialize(topic))
		}
		return brokers.Open(sqlshard.NewPublisher(config, nil))(t), subscriber
	}
	at.mark = func(topic, _ string) func() bool {
		var behind []string
		for shard := range at.shards(topic) {
			row := fmt.Sprintf(" WHERE topic = '%s' AND shard = %d", topic, shard)
			end := testdb.Count(t, db, "SELECT last_offset FROM sqlshard_shards"+row)
			behind = append(behind, fmt.Sprintf("(SELECT COUNT(*) FROM sqlshard_groups%s AND acked_offset < %d)", row, end))
		}
		return func() bool { return testdb.Count(t, db, "SELECT "+strings.Join(behind, " + ")) == 0 }
	}
	at.shards = func(topic string) int {
		return testdb.Count(t, db, "SELECT COUNT(*) FROM sqlshard_shards WHERE topic = '"+topic+"'")
	}
	at.remove = func(topic string) {
		for _, table := range []string{"sqlshard_shards", "sqlshard_groups", "sqlshard_messages"} {
			testdb.Exec(t, db, "DELETE FROM "+table+" WHERE topic = '"+topic+"'")
		}
	}
	at.resize = at.remove
	return at
}
