package broker_test

import (
	"runtime"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// The test is not parallel, because it counts the allocations of the whole process.
func TestPublishAllocatesInProportionToItsMessages(t *testing.T) {
	const timeout, batched = 10 * time.Minute, 1000
	oneByOne := 50 // for publishers that need a round trip for each message, or for each repeated key
	if need.Long() {
		oneByOne = batched
	}
	check := func(t *testing.T, s server, config broker.Config, small int) {
		t.Helper()
		topic, group := newTopic(t, s.url, topicOptions{shards: 2})
		config.Shards, config.Topics, config.PublishTimeout = 2, map[string][]string{topic: {group}}, timeout
		publisher, _ := openClients(t, s, config)
		requireLinearPublish(t, publisher, topic, small)
	}
	for _, client := range subscribers {
		t.Run(client.name, func(t *testing.T) {
			check(t, server{url: brokerURL(t, client.broker), watermill: client.watermill}, broker.Config{}, oneByOne)
		})
	}
	t.Run("kafka/transactional", func(t *testing.T) {
		id, _ := newTopic(t, kafkaURL(t), topicOptions{})
		check(t, server{url: kafkaURL(t)}, broker.Config{Kafka: func(c *kafkashard.Config) { c.TransactionalID = id }}, batched)
	})
	db := testdb.Open(t, testdb.PGX)
	onSQL := brokers.Open(sqlshard.NewPublisher(sqlshard.Config{DB: db, Key: entityOf, PublishTimeout: timeout}, nil))(t)
	t.Run("sqlshard", func(t *testing.T) { requireLinearPublish(t, onSQL, "orders", batched) })
	t.Run("producer", func(t *testing.T) {
		store := testdb.Must(deduplicator.Open(t.Context(), db))(t)
		numbering := testdb.Must(producer.New(t.Context(), store, "shop"))(t)
		requireLinearPublish(t, numbering.Publisher(onSQL, nil), "numbered", batched)
	})
}

// requireLinearPublish checks that ten times the messages allocate at most 15 times the bytes.
func requireLinearPublish(t *testing.T, publisher message.Publisher, topic string, small int) {
	t.Helper()
	const limit = 15.0
	allocated := func(count, perEntity int) float64 {
		messages := make([]*message.Message, count)
		for i := range messages {
			messages[i] = event(strconv.Itoa(i/perEntity), strconv.Itoa(i))
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		require.NoError(t, publisher.Publish(topic, messages...))
		runtime.ReadMemStats(&after)
		return float64(after.TotalAlloc - before.TotalAlloc)
	}
	allocated(small, 1) // It connects.
	for _, perEntity := range []int{1, 3, 10 * small} {
		few, many := allocated(small, perEntity), allocated(10*small, perEntity)
		// A client's pooled buffers grow for the first large call, and again after a garbage collection. That only adds
		// bytes to some calls, whereas a cost that grows faster than the messages is in all of them.
		for retries := 0; many/few > limit && retries < 5; retries++ {
			many = allocated(10*small, perEntity)
		}
		t.Logf("%d in a row per entity: %.0f and %.0f bytes, ratio %.1f", perEntity, few, many, many/few)
		require.LessOrEqual(t, many/few, limit)
	}
}
