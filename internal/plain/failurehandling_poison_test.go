package plain

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

func TestDeadLetterLeavesOutFieldsThatTheBrokerHasNoRoomFor(t *testing.T) {
	t.Parallel()
	msg := message.NewMessage("1", nil)
	msg.Metadata.Set("id", "1")
	for attributes, want := range map[int][]string{
		0: {"handler_poisoned", "id", "reason_poisoned", "subscriber_poisoned", "topic_poisoned"},
		4: {"id", "reason_poisoned", "topic_poisoned"},
		2: {"id"},
	} {
		queue := PoisonQueue{Traits: routerbind.PublisherTraits{MaxAttributes: attributes}}
		letter := queue.deadLetter(envelope.ForHandler(msg), "why") // Its producer was a handler.
		require.Equal(t, want, slices.Sorted(maps.Keys(letter.Metadata)))
	}
}

func TestNothingIsPublishedToAQueueThatMayBeMissing(t *testing.T) {
	t.Parallel()
	refusal := errors.New("access refused")
	queue := PoisonQueue{Traits: routerbind.PublisherTraits{DropsUnrouted: true}, Create: func() error { return refusal }}
	require.ErrorIs(t, queue.store(message.NewMessage("1", nil), "why"), refusal)
}
