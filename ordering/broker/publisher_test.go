package broker

import (
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

func TestMessageCheckAgreesWithBothMarshalers(t *testing.T) {
	t.Parallel()
	check := func(uuid string, metadata message.Metadata) {
		t.Helper()
		msg := &message.Message{UUID: uuid, Metadata: metadata}
		metadata[ordering.PartitionKeyMetadata] = "a"
		_, rabbitErr := amqpshard.Marshaler{}.Marshal(msg)
		_, kafkaErr := kafkashard.Marshaler{}.Marshal("orders", msg)
		require.Equal(t, rabbitErr == nil && kafkaErr == nil, checkMessage("orders", msg) == nil, "%v, %v", rabbitErr, kafkaErr)
	}
	for _, field := range []string{"", "cc", "CC", "BCC", "x-death", "_watermill_message_uuid"} {
		check("id", message.Metadata{field: ""})
	}
	for _, size := range []int{128, 255, 256, 63 << 10, 125 << 10, 126 << 10} {
		text := strings.Repeat("x", size)
		check(text, message.Metadata{})
		check("id", message.Metadata{text: ""})
		check("id", message.Metadata{"field": text})
		many := message.Metadata{}
		for i := range size / 9 {
			many[strconv.Itoa(i)] = ""
		}
		check("id", many)
	}
}
