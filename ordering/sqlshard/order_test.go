package sqlshard_test

import (
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

func TestEntityKeepsItsShardAndItsOrder(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		const entities, shards = 8, 2
		config := sqlshard.Config{DB: database.Open(t), Group: "stock", Shards: shards, Key: ordering.FromMetadata("entity")}
		publisher := testdb.Must(sqlshard.NewPublisher(config, nil))(t)
		subscriber := testdb.Must(sqlshard.NewSubscriber(config, nil))(t)
		defer func() { _, _ = publisher.Close(), subscriber.Close() }()
		messages := testdb.Must(subscriber.Subscribe(t.Context(), "orders"))(t)

		events := make([]*message.Message, 3*entities)
		for i := range events {
			events[i] = message.NewMessage(watermill.NewUUID(), []byte(strconv.Itoa(i/entities)))
			events[i].Metadata.Set("entity", strconv.Itoa(i%entities))
		}
		require.NoError(t, publisher.Publish("orders", events...))
		next := map[string]int{}
		for range events {
			select {
			case msg := <-messages:
				entity := msg.Metadata.Get("entity")
				require.Equal(t, strconv.Itoa(ordering.Shard(entity, shards)), msg.Metadata.Get(sqlshard.ShardMetadata))
				require.Equal(t, strconv.Itoa(next[entity]), string(msg.Payload))
				require.Equal(t, &prefetch.Position{Partition: int32(ordering.Shard(entity, shards))}, prefetch.PositionFrom(msg.Context()))
				next[entity]++
				msg.Ack()
			case <-time.After(time.Minute):
				t.Fatal("no message arrived")
			}
		}
	})
}

func TestPublishWithAHandlersContextIsNoted(t *testing.T) {
	t.Parallel()
	config := sqlshard.Config{DB: testdb.Open(t, testdb.PGX), Shards: 1, Key: ordering.FromMetadata("entity")}
	publisher := testdb.Must(sqlshard.NewPublisher(config, nil))(t)
	var attempt txscope.Attempt
	msg := message.NewMessageWithContext(attempt.Context(t.Context()), "1", nil)
	msg.Metadata.Set("entity", "7")
	require.NoError(t, errors.Join(publisher.Publish("orders", msg), publisher.Close()))
	require.Equal(t, new("orders"), attempt.PublishedTo.Load())
}
