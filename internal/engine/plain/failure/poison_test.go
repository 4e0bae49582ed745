package failure

import (
	"context"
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

// downPublisher fails each publish.
type downPublisher struct {
	message.Publisher
	calls int
}

func (p *downPublisher) Publish(string, ...*message.Message) error {
	p.calls++
	return errors.New("connection refused")
}

// Each call can take a whole timeout of the broker's client.
func TestShutdownCallsABrokerThatIsDownOnlyOnce(t *testing.T) {
	t.Parallel()
	broker, msg := &downPublisher{}, message.NewMessage("1", nil)
	ctx, shutDown := context.WithCancel(t.Context())
	msg.SetContext(ctx)
	shutDown()
	queue := PoisonQueue{Topic: "poison", Publisher: broker, Create: func() error { broker.calls++; return nil }}
	require.Error(t, queue.store(msg, "a reason that could be shortened"))
	require.Equal(t, 1, broker.calls)
}
