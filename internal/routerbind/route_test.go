package routerbind

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/components/requeuer"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

func TestForwardersAreRecognizedByTheirFunction(t *testing.T) {
	t.Parallel()
	router, source, sink := message.NewDefaultRouter(nil), singleMessage{}, NoPublisher("")
	_, err := forwarder.NewForwarder(source, sink, watermill.NopLogger{}, forwarder.Config{Router: router})
	require.NoError(t, err)
	_, err = requeuer.NewRequeuer(requeuer.Config{
		Router: router, Subscriber: source, SubscribeTopic: "poison", Publisher: sink,
		GeneratePublishTopic: func(requeuer.GeneratePublishTopicParams) (string, error) { return "orders", nil },
	}, nil)
	require.NoError(t, err)
	router.AddConsumerHandler("consumer", "orders", source, func(*message.Message) error { return nil })
	router.AddConsumerHandler("nil consumer", "orders", source, nil)
	router.AddHandler("passthrough", "orders", source, "out", sink, message.PassthroughHandler)
	router.AddHandler("nil", "orders", source, "out", sink, nil)

	bound, err := Bind(router)
	require.NoError(t, err)
	require.Equal(t, map[string]bool{"events_forwarder": true, "requeuer": true}, bound.Forwarders())
}

// capturing returns an adapter whose closure has extra before the handler's function.
//
//go:noinline
func capturing[T comparable](extra T) func(message.NoPublishHandlerFunc) message.HandlerFunc {
	return func(handler message.NoPublishHandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if extra == *new(T) {
				return nil, nil
			}
			return nil, handler(msg)
		}
	}
}

func TestClosureWithAnotherLayoutIsNotRead(t *testing.T) {
	t.Parallel()
	require.NoError(t, CheckForwarders())
	for name, adapt := range map[string]func(message.NoPublishHandlerFunc) message.HandlerFunc{
		"duration": capturing(time.Second),
		"string":   capturing("name"),
		"pointer":  capturing(t),
		"none":     func(message.NoPublishHandlerFunc) message.HandlerFunc { return nil },
	} {
		_, isKnown := verifyAdapter(adapt)
		require.False(t, isKnown, name)
	}
}
