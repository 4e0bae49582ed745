package prefetch

import (
	"context"
	"sync/atomic"
	"time"
)

// HandlerTimeout is where a subscriber tells its caller how long a handler may take, whether or not that is a [Reader].
type HandlerTimeout struct{ value atomic.Int64 }

type timeoutKey struct{}

// Context returns a context for Subscribe.
func (t *HandlerTimeout) Context(ctx context.Context) context.Context {
	return context.WithValue(ctx, timeoutKey{}, t)
}

// Get returns 0 if the subscriber sets no limit, or is not of this module.
func (t *HandlerTimeout) Get() time.Duration { return time.Duration(t.value.Load()) }

func tellTimeout(ctx context.Context, timeout time.Duration) {
	if t, ok := ctx.Value(timeoutKey{}).(*HandlerTimeout); ok {
		t.value.Store(int64(timeout))
	}
}
