package consumer

import (
	"context"
	"sync"
	"time"
)

// watchdog ends the contexts of a batch when a subscriber takes one of its messages back or their time is up, and
// tells the worker when to stop waiting for code that ignores this.
type watchdog struct {
	ctx    context.Context //nolint:containedctx // It spans the life of the batch.
	cancel context.CancelCauseFunc
	grace  time.Duration

	// abandoned is closed one grace period after the interruption.
	abandoned chan struct{}

	watches []func() bool

	mu     sync.Mutex
	passes []*pass
}

func newWatchdog(values context.Context, grace time.Duration) *watchdog {
	w := &watchdog{grace: grace, abandoned: make(chan struct{})}
	w.ctx, w.cancel = context.WithCancelCause(context.WithoutCancel(values))
	return w
}

// watch follows the oldest of the deliveries from each source, since a subscriber times only that one.
// Call unwatch before one of them can be acked: that also ends its context.
func (w *watchdog) watch(deliveries []*delivery) {
	for i, d := range deliveries {
		if i == 0 || d.source != deliveries[i-1].source {
			w.watches = append(w.watches, context.AfterFunc(d.ctx, func() { w.interrupt(context.Cause(d.ctx)) }))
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
		p.cancel(cause)
	}
	time.AfterFunc(w.grace, func() { close(w.abandoned) })
}

// stop ends the batch's context. Passes that are still waiting keep theirs.
func (w *watchdog) stop() {
	w.unwatch()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.cancel(nil)
}
