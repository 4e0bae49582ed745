package amqpshard

import (
	"path"
	"strconv"
	"testing"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestRoutingKeyMatchesOnlyTheBindingOfItsEntitysShard(t *testing.T) {
	t.Parallel()
	require.Equal(t, "0.1.1.*.*.*.*.*", bits(6, 8), "brokers have stored the bindings in this form")
	require.False(t, isShardKey("orders.eu.paid"))
	for i := range 50 {
		entity := "Order-" + strconv.Itoa(i)
		require.True(t, isShardKey(routingKey(entity)))
		for shards := 1; shards <= maxShards; shards *= 2 {
			var matching []int
			for shard := range shards {
				if matches, _ := path.Match(bits(shard, shards), routingKey(entity)); matches {
					matching = append(matching, shard)
				}
			}
			require.Equal(t, []int{ordering.Shard(entity, shards)}, matching, "%s on %d shards", entity, shards)
		}
	}
}

func TestRoutingByConsistentHashGetsItsHeaderFromAnyMarshaler(t *testing.T) {
	t.Parallel()
	config := stock.NewDurablePubSubConfig("", nil)
	config.Marshaler = stock.DefaultMarshaler{PostprocessPublishing: func(p amqp.Publishing) amqp.Publishing {
		p.Headers = amqp.Table{"own": "header"}
		return p
	}}
	config.Queue.Arguments = amqp.Table{amqp.SingleActiveConsumerArg: false}
	config = WithConsistentHash(config, "stock", 4)
	require.Equal(t, true, config.Queue.Arguments[amqp.SingleActiveConsumerArg])

	msg := message.NewMessage("uuid", nil)
	_, err := config.Marshaler.Marshal(msg)
	require.ErrorIs(t, err, ordering.ErrInvalidMessage)
	msg.Metadata.Set(ordering.PartitionKeyMetadata, "order-7")
	publishing, err := config.Marshaler.Marshal(msg)
	require.NoError(t, err)
	require.Equal(t, amqp.Table{"own": "header", ordering.PartitionKeyMetadata: "order-7"}, publishing.Headers)
	require.True(t, ConsistentHash("", "stock", 4).Publish.ConfirmDelivery)
}

func TestQueueWithoutShardsIsReadAheadOnlyByASingleConsumer(t *testing.T) {
	t.Parallel()
	config := stock.NewDurableQueueConfig("")
	require.True(t, traitsOf(config, 3).obstacle("orders").Shared)
	config.Queue.Arguments = singleQueue{config: config}.candidates()[0]
	require.Nil(t, traitsOf(config, 3).obstacle("orders"))
}
