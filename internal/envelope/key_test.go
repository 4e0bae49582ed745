package envelope_test

import (
	"errors"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestEntityThatIsEmptyOrUnreadableIsNoEntity(t *testing.T) {
	t.Parallel()
	for _, failure := range []error{nil, errors.New("malformed payload")} {
		_, err := envelope.EntityOf(&message.Message{}, func(*message.Message) (string, error) { return "", failure })
		require.ErrorIs(t, err, ordering.ErrNoEntity)
	}
}

func poison(msg *message.Message) {
	for _, field := range []string{middleware.ReasonForPoisonedKey, middleware.PoisonedTopicKey, middleware.PoisonedHandlerKey} {
		msg.Metadata.Set(field, "set by PoisonQueue")
	}
}

func TestPoisonedMessageWithoutAnEntityGetsItsKeyOnceItIsRepaired(t *testing.T) {
	t.Parallel()
	msg, longest := message.NewMessage("1", nil), strings.Repeat("x", ordering.MaxKeyLength)
	poison(msg)
	for _, want := range []string{"ordering_no_entity", longest} {
		require.NoError(t, envelope.StampKey("orders", msg, ordering.FromMetadata("order_id")))
		require.Equal(t, want, msg.Metadata.Get("ordering_partition_key"))
		msg.Metadata.Set("order_id", longest)
	}
	require.NotEmpty(t, envelope.CheckKey(longest+"x"))
}

func TestTooManyFieldsAreRefusedExceptInADeadLetter(t *testing.T) {
	t.Parallel()
	msg, byOrder := message.NewMessage("1", nil), ordering.FromMetadata("0")
	for field := range 8000 {
		msg.Metadata.Set(strconv.Itoa(field), "7")
	}
	msg.Metadata.Set(ordering.PublishedAtMetadata, "2026-01-01T00:00:00Z")
	require.NoError(t, envelope.StampKey("orders", msg, byOrder), "the key and the time do not count")

	msg.Metadata.Set("one more", "7")
	err := envelope.StampKey("orders", msg, byOrder)
	require.ErrorIs(t, err, ordering.ErrInvalidMessage)
	require.ErrorContains(t, err, "8001 metadata fields, the limit is 8000")

	poison(msg)
	require.NoError(t, envelope.StampKey("poison", msg, byOrder))
}
