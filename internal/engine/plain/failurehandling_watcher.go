package plain

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// FailureWatcher learns what becomes of a failing message. Package handlertest needs one, because a poisoned message is
// acked just like one that a middleware has lost.
type FailureWatcher interface {
	AttemptFailed(err error)
	Poisoned(cause error)
}

// watcherKey includes the handler, because GoChannel can hand a context on to another.
type watcherKey struct{ handler string }

// WithFailureWatcher returns a message's context with a watcher, which a [FailureHandling] calls.
func WithFailureWatcher(ctx context.Context, watcher FailureWatcher) context.Context {
	return context.WithValue(ctx, watcherKey{message.HandlerNameFromCtx(ctx)}, watcher)
}

// watcher never returns nil.
func (d *delivery) watcher() FailureWatcher {
	if watcher, ok := d.arrived.Context().Value(watcherKey{d.handler}).(FailureWatcher); ok {
		return watcher
	}
	return noWatcher{}
}

type noWatcher struct{}

func (noWatcher) AttemptFailed(error) {}
func (noWatcher) Poisoned(error)      {}
