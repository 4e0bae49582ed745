package routerbind

import (
	"testing"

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
