package broker

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestMessagesAreNotDiscardedIfAGroupMayHaveReceivedOneOfThem(t *testing.T) {
	t.Parallel()
	messages := []*message.Message{message.NewMessage("1", nil), message.NewMessage("2", nil), message.NewMessage("3", nil)}
	for failed, want := range map[*ordering.PublishError]bool{
		{Unsent: []string{"1", "2", "3"}}:                     true,
		{Refused: []string{"1", "2", "3"}}:                    true,
		{Unknown: []string{"1"}, Unsent: []string{"2", "3"}}:  true,
		{Refused: []string{"1"}, Unknown: []string{"2", "3"}}: false,
		{Refused: []string{"1", "3"}}:                         false,
	} {
		require.Equal(t, want, mayDiscard(messages, failed), "%v", failed)
	}
}
