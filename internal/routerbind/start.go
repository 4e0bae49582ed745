package routerbind

import (
	"context"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

const (
	startPollInterval = 10 * time.Millisecond

	// maxStartWait keeps a subscription that hangs from stopping the other handlers' background work.
	maxStartWait = time.Minute
)

// AwaitSubscriptions returns when router has started the handlers that it is starting now, or when ctx is done.
// Stored messages must wait for that: a Pub/Sub such as GoChannel drops or reorders what has no subscriber yet.
func AwaitSubscriptions(ctx context.Context, router *message.Router) {
	hasStarted := router.IsRunning // It misses handlers that are added later.
	if bound, err := Bind(router); err == nil {
		hasStarted = bound.isIdle
	}
	ctx, cancel := context.WithTimeout(ctx, maxStartWait)
	defer cancel()
	for !hasStarted() {
		select {
		case <-time.After(startPollInterval):
		case <-ctx.Done():
			return
		}
	}
}

// isIdle reports whether RunHandlers is not running. It must not block: Close holds the same lock while it waits for
// the handlers, and so for the caller.
func (r *Router) isIdle() bool {
	lock := *fieldOf[*sync.RWMutex](r.fields, "handlersLock")
	if !lock.TryRLock() {
		return false
	}
	lock.RUnlock()
	return true
}
