package routerbind

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Route has the names that a Router puts into the contexts of a handler's messages.
type Route struct {
	Handler                    string
	Subscriber, SubscribeTopic string
	Publisher, PublishTopic    string
}

// HasPublisher reports whether the handler was added with a publisher that is not nil.
func (r Route) HasPublisher() bool { return r.Publisher != "<nil>" }

// Context returns ctx with the route's names, for messages that do not come from the subscriber. The context keys
// are private, so it passes one message through a scratch Router.
func (r Route) Context(ctx context.Context) (context.Context, error) {
	router := message.NewDefaultRouter(nil)
	named := make(chan context.Context, 1)
	source := singleMessage{name: r.Subscriber, message: message.NewMessageWithContext(ctx, "", nil)}
	router.AddHandler(r.Handler, r.SubscribeTopic, source, r.PublishTopic, NoPublisher(r.Publisher),
		func(msg *message.Message) ([]*message.Message, error) {
			named <- msg.Context()
			return nil, nil
		})
	if err := router.Run(context.WithoutCancel(ctx)); err != nil {
		return nil, err
	}
	return <-named, nil
}

// singleMessage is a subscriber that delivers one message.
type singleMessage struct {
	name    string
	message *message.Message
}

func (s singleMessage) String() string { return s.name }
func (s singleMessage) Close() error   { return nil }

func (s singleMessage) Subscribe(context.Context, string) (<-chan *message.Message, error) {
	messages := make(chan *message.Message, 1)
	messages <- s.message
	close(messages)
	return messages, nil
}

// NoPublisher is a named publisher that refuses all messages.
type NoPublisher string

func (p NoPublisher) String() string { return string(p) }

// Close does nothing.
func (p NoPublisher) Close() error { return nil }

// Publish returns [message.ErrOutputInNoPublisherHandler].
func (p NoPublisher) Publish(string, ...*message.Message) error {
	return message.ErrOutputInNoPublisherHandler
}
