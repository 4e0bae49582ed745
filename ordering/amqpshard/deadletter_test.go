package amqpshard_test

import (
	"sort"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

func TestRulesForNewMessagesRefuseNoDeadLetter(t *testing.T) {
	msg := message.NewMessage("id", nil)
	tooLarge := sort.Search(1<<20, func(size int) bool {
		msg.Metadata["large"] = strings.Repeat("x", size)
		_, err := amqpshard.Marshaler{}.Marshal(msg)
		return err != nil
	})
	msg.Metadata["large"], msg.Metadata["CC"] = strings.Repeat("x", tooLarge), "DE"
	for _, field := range envelope.PoisonedFields {
		msg.Metadata[field] = "orders"
	}

	publishing, err := amqpshard.ConsistentHash("amqp://node", "stock", 1).Marshaler.Marshal(msg)
	require.NoError(t, err)
	require.NotContains(t, publishing.Headers, "CC")
	letter, err := amqpshard.Marshaler{}.Unmarshal(amqp.Delivery{DeliveryTag: 1, Headers: publishing.Headers})
	require.NoError(t, err)
	require.Equal(t, "DE", letter.Metadata["CC"])
	require.NotEmpty(t, letter.Metadata[envelope.PoisonedReason])
}

func TestOutputOfARequeuedMessageHasItsOwnRoutingKey(t *testing.T) {
	for _, test := range []struct {
		headers amqp.Table
		want    string
	}{
		{amqp.Table{envelope.PoisonedReason: ""}, "order.paid"},
		{amqp.Table{envelope.PoisonedReason: "", "ordering_handled": "7"}, "invoice.sent"},
		{amqp.Table{}, "invoice.sent"},
	} {
		test.headers["amqpshard_first_routing_key"] = "order.paid"
		msg, err := amqpshard.Marshaler{}.Unmarshal(amqp.Delivery{DeliveryTag: 1, RoutingKey: "invoice.sent", Headers: test.headers})
		require.NoError(t, err)
		require.Equal(t, test.want, msg.Metadata[amqpshard.RoutingKeyMetadata], test.headers)
	}
}
