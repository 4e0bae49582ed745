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
