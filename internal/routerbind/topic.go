package routerbind

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// WithSubscribeTopic returns a context for which [message.SubscribeTopicFromCtx] returns topic.
func WithSubscribeTopic(ctx context.Context, topic string) context.Context {
	spy := &keySpy{Context: ctx} // The key is private.
	message.SubscribeTopicFromCtx(spy)
	return context.WithValue(ctx, spy.key, topic)
}

// keySpy notes the key that it is asked for.
type keySpy struct {
	context.Context //nolint:containedctx // It is a context.
	key             any
}

func (s *keySpy) Value(key any) any {
	s.key = key
	return nil
}
