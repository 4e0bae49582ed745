package foreign_test

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Watermill supports a message that NewMessage has not made, and whose Nacked channel is therefore nil.
func TestFailureOfAMessageLiteralIsReturned(t *testing.T) {
	t.Parallel()
	rejected := errors.New("rejected")
	partitioning, err := middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Logger(watermill.NopLogger{}))
	require.NoError(t, err)
	handle := partitioning(func(*message.Message) ([]*message.Message, error) { return nil, rejected })
	for range 2 {
		require.NotPanics(t, func() { _, err = handle(&message.Message{UUID: "1", Metadata: message.Metadata{"order_id": "7"}}) })
		require.ErrorIs(t, err, rejected)
	}
}
