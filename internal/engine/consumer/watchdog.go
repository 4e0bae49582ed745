package consumer

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// watchdog ends the contexts of a batch when a subscriber takes one of its messages back or their time is up, and
// tells the worker when to stop waiting for code that ignores this.
type watchdog struct {
	ctx    context.Context //nolint:containedctx // It spans the life of the batch.
	cancel context.CancelCauseFunc
	grace  time.Duration

	// abandoned is closed one grace period after the batch is interrupted.
	abandoned chan struct{}

	watches []func() bool

	// clock interrupts the batch when allowance has passed since its last restart. It is nil without a timeout.
	clock     *time.Timer
	allowance time.Duration

	mu     sync.Mutex
	passes []*pass
}

func newWatchdog(values context.Context, grace time.Duration) *watchdog {
	w := &watchdog{grace: grace, abandoned: make(chan struct{})}
	w.ctx, w.cancel = context.WithCancelCause(sqldb.Bounded(context.WithoutCancel(values)))
	return w
}

// startClock interrupts the batch after timeout. It does nothing if timeout is 0.
func (w *watchdog) startClock(timeout time.Duration) {
	if timeout > 0 {
		w.allowance, w.clock = timeout, time.AfterFunc(timeout, func() { w.interrupt(prefetch.ErrTimeout) })
	}
}

// Restart implements [executor.Clock].
func (w *watchdog) Restart() {
	if w.clock != nil {
		w.clock.Reset(w.allowance)
	}
}

// watch interrupts the batch when a delivery's context ends. It watches only the oldest delivery of each source, since a
// subscriber takes back a whole shard. Call unwatch before a delivery can be acked, because an ack also ends its context.
func (w *watchdog) watch(deliveries []*delivery) {
	for i, d := range deliveries {
		if i == 0 || d.source != deliveries[i-1].source {
			w.watches = append(w.watches, context.AfterFunc(d.ctx, func() { w.interrupt(executor.Cause(d.ctx)) }))
		}
	}
}

func (w *watchdog) unwatch() {
	for _, stop := range w.watches {
		stop()
	}
	w.watches = w.watches[:0]
}

// cover ties the context of a pass to that of the batch.
func (w *watchdog) cover(p *pass) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.passes = append(w.passes, p)
	if w.ctx.Err() != nil {
		p.cancel(context.Cause(w.ctx))
	}
}

func (w *watchdog) interrupt(cause error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.ctx.Err() != nil {
		return
	}
	w.cancel(cause)
	for _, p := range w.passes {
		if errors.Is(cause, prefetch.ErrTimeout) && p.state().reached {
			// Watermill's Retry returns the context's cause in place of the handler's error, so mark the cause as the
			// message's own failure.
			p.cancel(&executor.OwnError{Err: cause})
		}
		p.cancel(cause) // This has no effect if the pass was cancelled above.
	}
	time.AfterFunc(w.grace, func() { close(w.abandoned) })
}

// stop ends the batch's context. Passes that are still waiting keep theirs.
func (w *watchdog) stop() {
	w.unwatch()
	if w.clock != nil {
		w.clock.Stop()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.cancel(nil)
}

// lateHoldTimeout is the extra time allowed for storing a message as held after its own timeout has passed.
const lateHoldTimeout = 15 * time.Second

// timeout returns the HandlerTimeout that the engine applies to a delivery, or 0 if there is none. A message that was
// not prefetched is timed by its subscriber.
//
// Pauses between attempts and waits for a database connection do not count towards it. A message that hangs in a
// transaction group uses up two timeouts, one in its group and one alone. If the timeout is Watermill's middleware
// Timeout, the message also uses up its immediate attempts. A Batch handler can use up more, because its batches shrink
// in steps.
func (c *consumer) timeout(d *delivery) time.Duration {
	if d.source.Origin == scheduler.Unordered {
		return 0
	}
	return c.handlerTimeout.Get()
}

// holdContext returns the context for storing a failed message as held. If the delivery has no time left, that context
// outlasts the delivery's.
func (w *worker) holdContext(d *delivery) (context.Context, context.CancelFunc) {
	if executor.TimedOut(d.ctx) || d.failure.Retry.TimedOut || d.failure.EndedTransaction() {
		return context.WithTimeout(context.WithoutCancel(d.ctx), lateHoldTimeout)
	}
	if timeout := w.consumer.timeout(d); timeout > 0 {
		return context.WithTimeout(d.ctx, max(timeout, lateHoldTimeout))
	}
	return context.WithCancel(d.ctx)
}

func (w *worker) logTimeout(d *delivery) {
	timeout := w.consumer.timeout(d)
	if timeout > 0 && errors.Is(context.Cause(w.watchdog.ctx), prefetch.ErrTimeout) {
		fields := w.executor.Fields(&d.input, d.job).Add(watermill.LogFields{"timeout": timeout.String()})
		w.executor.Logger.Error("Message takes too long: its context ends", prefetch.ErrTimeout, fields)
	}
}
