package requeue_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestKafkaPoisonTopicMayHaveOnePartitionAndItsRetentionIsLogged(t *testing.T) {
	t.Parallel()
	for _, watermillClients := range []bool{false, true} {
		t.Run(fmt.Sprint("WatermillClients=", watermillClients), func(t *testing.T) {
			t.Parallel()
			hosts, topic := services.Value(t, services.Kafka), "poison-"+watermill.NewShortUUID()
			admin := brokers.Open(sarama.NewClusterAdmin(strings.Split(hosts, ","), sarama.NewConfig()))(t)
			require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{
				NumPartitions: 1, ReplicationFactor: 1,
				ConfigEntries: map[string]*string{"retention.ms": new("86400000")},
			}, false))
			t.Cleanup(func() { assert.NoError(t, admin.DeleteTopic(topic)) })
			brokers.AwaitLeaders(t, strings.Split(hosts, ","), topic)

			a := app.New(t, testdb.Create(t, testdb.SQLite))
			config := broker.Config{Group: topic, Shards: 4, Key: byEntity, WatermillClients: watermillClients}
			publisher, subscriber, err := broker.Open("kafka://"+hosts, config, a.Logger)
			brokers.Open(publisher, err)(t)
			brokers.Open(subscriber, err)(t)
			for range 2 {
				testdb.Must(middleware.NewFailureHandling(a.Store, publisher, subscriber, topic))(t)
			}
			require.Equal(t, 1, strings.Count(a.Log(), "retention.ms=86400000"))

			letter := app.Event("order", 1)
			letter.Metadata[envelope.PoisonedReason], letter.Metadata[envelope.PoisonedTopic] = "failed", "orders"
			for range 2 {
				require.NoError(t, publisher.Publish(topic, letter))
				require.ErrorIs(t, subscriber.SubscribeInitialize(topic), ordering.ErrShards)
				if !watermillClients { // Their publisher refuses only a topic that has grown.
					require.ErrorIs(t, publisher.Publish(topic, app.Event("order", 2)), ordering.ErrShards)
				}
			}
		})
	}
}
