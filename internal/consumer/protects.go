package consumer

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Protects reports whether ctx is that of a message of a handler that the plugin protects. The handler is compared
// because GoChannel can hand a protected handler's context to another one.
func Protects(ctx context.Context) bool {
	p := passFrom(ctx)
	return p != nil && p.consumer.executor.Route.Handler == message.HandlerNameFromCtx(ctx)
}
