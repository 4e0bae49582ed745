package executor

import (
	"context"
	"errors"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

const warnDeadlocks = "a deadlock has undone the handler's transaction, and frequent deadlocks make it very slow: " +
	"write the rows that messages share in a fixed order, such as sorted by their key, in all handlers"

// Deadlocked implements [core.DeadlockWatcher]. The warning is given once, so it also logs up to one line a minute to
// show that deadlocks go on.
func (e *Executor) Deadlocked(err error) {
	// Warn only of the handler's own statements. On MySQL, the claims and the version checks of duplicates can deadlock
	// too, whatever the handler writes.
	if isWorkError(err) && !errors.Is(err, core.ErrUnavailable) {
		e.Warn(warnDeadlocks)
	}
	if total := e.deadlocks.Add(1); e.deadlockLog.Allow("") {
		e.Logger.Info("Transaction is undone by a deadlock", watermill.LogFields{
			"handler": e.Route.Handler, "deadlocks_since_start": total,
		})
	}
}

// Queued implements [core.DeadlockWatcher]. While the message waits in the store's queue of deadlock victims, the
// subscriber's HandlerTimeout is suspended, and it starts anew afterwards. A shutdown or a rebalance ends the wait.
func (e *Executor) Queued(ctx context.Context) (released, closing <-chan struct{}, done func()) {
	prefetch.SetWaiting(ctx, true)
	return prefetch.Releasing(ctx), e.Closing, func() { prefetch.SetWaiting(ctx, false) }
}

// IsLeaving implements [core.DeadlockWatcher].
func (e *Executor) IsLeaving(ctx context.Context) bool {
	return prefetch.IsReleasing(ctx) || async.IsClosed(e.Closing)
}
