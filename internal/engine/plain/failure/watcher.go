package failure

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Watcher learns what becomes of a failing message. Package handlertest needs one, because a poisoned message is
// acked just like one that a middleware has lost.
type Watcher interface {
	AttemptFailed(err error)
	Poisoned(cause error)
}

// watcherKey includes the handler, because GoChannel can hand a context on to another.
type watcherKey struct{ handler string }

// WithWatcher returns a message's context with a watcher, which a [Handling] calls.
func WithWatcher(ctx context.Context, watcher Watcher) context.Context {
	return context.WithValue(ctx, watcherKey{message.HandlerNameFromCtx(ctx)}, watcher)
}

// watcher never returns nil.
func (d *delivery) watcher() Watcher {
	if watcher, ok := d.Arrived.Context().Value(watcherKey{d.Handler}).(Watcher); ok {
		return watcher
	}
	return noWatcher{}
}

type noWatcher struct{}

func (noWatcher) AttemptFailed(error) {}
func (noWatcher) Poisoned(error)      {}
