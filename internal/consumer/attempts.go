package consumer

import (
	"context"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// What a worker does to bound an attempt: by HandlerTimeout, and by the number of crashes.

// timeout returns the HandlerTimeout that the engine applies to a delivery, or 0 if there is none. A message that was
// not prefetched is timed by its subscriber.
func (c *consumer) timeout(d *delivery) time.Duration {
	if d.source.Origin == scheduler.Unordered {
		return 0
	}
	return c.handlerTimeout.Get()
}

// holdContext bounds the storing of a failed message, and lets it outlast a delivery that has no time left.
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

// trackCrash marks a suspect before any middleware sees it, and returns what to call if the process survives. If the
// message has caused too many crashes it sets d.crashing instead.
func (w *worker) trackCrash() (survived func()) {
	d, batch := w.pending[0], w.report.batch
	if !batch.Suspect || d.crashing != nil {
		return func() {}
	}
	survived, d.crashing = w.executor.TrackPass(d.ctx, &d.input, batch.Action == scheduler.Identify)
	return survived
}
