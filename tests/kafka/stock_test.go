package kafka_test

import (
	"strconv"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestStockPublisherSharesATopicInOrder(t *testing.T) {
	t.Parallel()
	const entities, events = 8, 6
	config, topic := config(t), unique("orders")
	messages := subscribe(t, config, topic)
	brokers.AwaitLeaders(t, config.Brokers, topic)
	own := publisher(t, config)
	stock := ordering.NewPublisher(
		brokers.Open(kafka.NewPublisher(kafkashard.PublisherConfig(config.Brokers), watermill.NopLogger{}))(t), config.Key)

	want := map[string][]string{}
	for n := range events {
		publish := stock.Publish
		if n%2 == 1 {
			publish = own.Publish
		}
		for e := range entities {
			entity, payload := strconv.Itoa(e), strconv.Itoa(n)
			require.NoError(t, publish(topic, event(entity, payload)))
			want[entity] = append(want[entity], payload)
		}
	}

	got := map[string][]string{}
	for _, msg := range take(t, messages, entities*events) {
		entity := msg.Metadata.Get(ordering.PartitionKeyMetadata)
		got[entity] = append(got[entity], string(msg.Payload))
	}
	require.Equal(t, want, got)
}
