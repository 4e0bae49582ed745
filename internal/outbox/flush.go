package outbox

import (
	"context"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// flushInterval is how long published outputs wait to be deleted together. A crash meanwhile publishes them again.
const flushInterval = 100 * time.Millisecond

// Sent records that this process has published outputs. They are deleted in the background, and later outputs of their
// entities need not queue behind them.
func (o *Outbox) Sent(ctx context.Context, outputs ...Output) {
	o.track(ctx, func(t *tracker) {
		for _, out := range outputs {
			t.markPublished(out)
		}
	})
}

// Release leaves committed outputs to the relay, as they were stored.
func (o *Outbox) Release(ctx context.Context, outputs ...Output) {
	if len(outputs) == 0 {
		return
	}
	o.track(ctx, func(t *tracker) {
		for _, out := range outputs {
			t.released[out.Entity] = time.Now()
		}
		t.pruneReleased(time.Now())
	})
	_ = o.table.setDue(ctx, idsOf(outputs), 0) // Otherwise the reservation runs out.
	o.wakeup.wake()
}

// Wait returns when the background writes for finished handoffs are done. Those that fail are not retried any more.
func (o *Outbox) Wait() {
	t := &o.tracker
	t.mu.Lock()
	flushed := t.flushed
	t.draining = flushed != nil
	t.mu.Unlock()
	if flushed != nil {
		<-flushed
	}
}

// track calls change with the tracker locked, and starts the flusher if there is work for it.
func (o *Outbox) track(ctx context.Context, change func(*tracker)) {
	t := &o.tracker
	t.mu.Lock()
	defer t.mu.Unlock()
	change(t)
	if t.flushed == nil && t.hasWork() {
		t.flushed = make(chan struct{})
		go o.runFlusher(context.WithoutCancel(ctx))
	}
}

// runFlusher writes in batches, off the path of messages, until nothing is left.
func (o *Outbox) runFlusher(ctx context.Context) {
	t := &o.tracker
	for running := true; running; {
		select {
		case <-time.After(flushInterval):
		case <-t.hurry:
			async.Pause(ctx, minPoll) // Linger so that the outputs of a transaction share a statement.
		}
		o.flush(ctx)

		t.mu.Lock()
		running = t.hasWork()
		if !running {
			close(t.flushed)
			t.flushed, t.draining = nil, false
		}
		t.mu.Unlock()
	}
}

func (o *Outbox) flush(ctx context.Context) {
	t := &o.tracker
	t.mu.Lock()
	writes, expiring, draining := t.pending, t.expiring(time.Now()), t.draining
	t.pending = pendingWrites{}
	t.pruneReleased(time.Now())
	relayHasWork := len(t.released) > 0
	t.mu.Unlock()

	_ = o.table.setDue(ctx, expiring, reservation) // It is repeated in a second.
	if _, err := o.table.delete(ctx, idsOf(writes.deletes)); err != nil {
		o.log.error(logNotDeleted, err)
	}
	_ = o.table.setDue(ctx, writes.releases, 0) // Otherwise the reservation runs out.
	o.track(ctx, func(t *tracker) {
		for _, out := range writes.deletes {
			t.markDeleted(out)
		}
	})
	if relayHasWork {
		o.wakeup.wake()
	}
	o.retryRewrites(ctx, writes.rewrites, draining)
}

// retryRewrites stops at the first failure, and moves that rewrite to the back so that it cannot block the others.
func (o *Outbox) retryRewrites(ctx context.Context, rewrites []rewrite, lastAttempt bool) {
	for i, r := range rewrites {
		err := o.table.rewrite(ctx, r.output, r.final)
		switch {
		case err == nil:
			o.track(ctx, func(t *tracker) { t.markReleased(r.output) })
			continue
		case lastAttempt:
			o.log.error("Can't store what a middleware changed; outputs will be published as the handler returned them", err)
		default:
			o.log.error("Can't store what a middleware changed; the output waits", err)
			o.track(ctx, func(t *tracker) {
				t.pending.rewrites = slices.Concat(t.pending.rewrites, rewrites[i+1:], rewrites[i:i+1])
			})
		}
		return
	}
}
