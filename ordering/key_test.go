package ordering_test

import (
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// keys is a publisher that remembers the partition keys that it got.
type keys []string

func (k *keys) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		*k = append(*k, msg.Metadata.Get(ordering.PartitionKeyMetadata))
	}
	return nil
}

func (*keys) Close() error { return nil }

// A message gets the key of its entity, unless it has one. Nothing is sent when one of several
// has none that a broker can use, and the error shows no key.
func TestNewPublisher(t *testing.T) {
	t.Parallel()
	order := func(id string) *message.Message {
		msg := message.NewMessage("1", nil)
		msg.Metadata = message.Metadata{"order_id": id}
		return msg
	}
	var sent keys
	publisher := ordering.NewPublisher(&sent, ordering.FromMetadata("order_id"))
	own := order("7")
	own.Metadata.Set(ordering.PartitionKeyMetadata, "customer 1")
	if err := publisher.Publish("orders", order("7"), own); err != nil || !slices.Equal(sent, keys{"7", "customer 1"}) {
		t.Errorf("sent with keys %q, error %v", sent, err)
	}
	for _, id := range []string{"", "secret\xff", strings.Repeat("secret", 50)} {
		err := publisher.Publish("orders", order("8"), order(id))
		if !errors.Is(err, ordering.ErrInvalidKey) || strings.Contains(err.Error(), "secret") || len(sent) != 2 {
			t.Errorf("key %.10q: error %v, %d messages are sent", id, err, len(sent))
		}
	}
}

// A service gave all its messages one map of metadata. Each got the key of the first one, and so its shard; publishing from
// two goroutines ended the process.
func TestMessagesThatShareTheirMetadata(t *testing.T) {
	t.Parallel()
	shared := message.Metadata{"source": "shop"}
	var sent keys
	publisher := ordering.NewPublisher(&sent, func(msg *message.Message) (string, error) { return string(msg.Payload), nil })
	for _, order := range []string{"7", "8"} {
		msg := message.NewMessage("1", []byte(order))
		msg.Metadata = shared
		if err := publisher.Publish("orders", msg); err != nil {
			t.Fatal(err)
		}
	}
	if !slices.Equal(sent, keys{"7", "8"}) || len(shared) != 1 {
		t.Errorf("sent with keys %q; the shared metadata are %v", sent, shared)
	}
}

func TestKeyFunctionThatPanicsDoesNotStopADeadLetter(t *testing.T) {
	t.Parallel()
	var sent keys
	publisher := ordering.NewPublisher(&sent, func(*message.Message) (string, error) { panic("the event has no order") })
	msg := message.NewMessage("1", nil)
	require.Panics(t, func() { _ = publisher.Publish("orders", msg) }, "a new message's producer must see the panic")

	msg.Metadata.Set(middleware.ReasonForPoisonedKey, "the event has no order")
	msg.Metadata.Set(middleware.PoisonedTopicKey, "orders")
	msg.Metadata.Set(middleware.PoisonedHandlerKey, "stock")
	require.NotPanics(t, func() { require.NoError(t, publisher.Publish("poison", msg)) })
	require.Equal(t, keys{"ordering_no_entity"}, sent)
}

func TestCopyOfAPublishedMessageGetsTheKeyOfItsOwnEntity(t *testing.T) {
	t.Parallel()
	var sent keys
	publisher := ordering.NewPublisher(&sent, ordering.FromMetadata("order_id"))
	msg := message.NewMessage("1", nil)
	for _, order := range []string{"7", "8"} {
		msg = msg.Copy()
		msg.Metadata.Set("order_id", order)
		require.NoError(t, publisher.Publish("orders", msg))
	}
	require.Equal(t, keys{"7", "8"}, sent)
}

// A retry with another id would take effect twice.
func TestRetryKeepsTheIDThatAnInnerDecoratorHasSet(t *testing.T) {
	t.Parallel()
	ids := 0
	inner, err := message.MessageTransformPublisherDecorator(func(msg *message.Message) {
		if msg.Metadata.Get("event_id") == "" {
			ids++
			msg.Metadata.Set("event_id", strconv.Itoa(ids))
		}
	})(new(keys))
	require.NoError(t, err)
	publisher, msg := ordering.NewPublisher(inner, ordering.FromMetadata("order_id")), message.NewMessage("1", nil)
	msg.Metadata.Set("order_id", "7")
	for range 2 {
		require.NoError(t, publisher.Publish("orders", msg))
	}
	require.Equal(t, message.Metadata{"order_id": "7", "event_id": "1"}, msg.Metadata)
}
