package outbox

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// tracker remembers which of this process's outputs are published or released, until a background goroutine, the
// flusher, has written that to the table. It is safe for concurrent use.
type tracker struct {
	mu sync.Mutex

	// unsettled has the outputs that a middleware may still change, or whose change is not stored yet, with the time of
	// their last reservation.
	unsettled map[rowID]time.Time

	published map[string]rowID     // By entity, the last output that is published but not yet deleted.
	released  map[string]time.Time // By entity, when an output was last left to the relay.
	prunedAt  time.Time

	pending  pendingWrites
	flushed  chan struct{} // Closed when the flusher exits; nil if none runs.
	hurry    chan struct{}
	draining bool
	stopped  bool // Set by [Stop].
}

// pendingWrites is what the flusher has to write.
type pendingWrites struct {
	deletes  []Output
	releases []rowID
	rewrites []rewrite // Rewrites to retry. Each output is released once its rewrite succeeds.
}

// rewrite is a stored output and the message that the middlewares made of it.
type rewrite struct {
	output Output
	final  *message.Message
}

func newTracker() tracker {
	return tracker{
		unsettled: map[rowID]time.Time{},
		published: map[string]rowID{},
		released:  map[string]time.Time{},
		hurry:     make(chan struct{}, 1),
	}
}

// watermark returns the row up to which the stored outputs of an entity are known to be published.
func (t *tracker) watermark(entity string) rowID {
	t.mu.Lock()
	defer t.mu.Unlock()
	// Trust no watermark if an output of the entity was released recently. Suppose that two concurrent transactions
	// store outputs 1 and 2 of an entity. If 2 is published and 1 is released to the relay, the next output must still
	// queue behind 1.
	if _, recently := t.released[entity]; recently {
		return rowID{}
	}
	return t.published[entity]
}

func (t *tracker) isUnsettled(id rowID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, unsettled := t.unsettled[id]
	return unsettled
}

// settle notes that the stored form of an output is final, and lets its reservation run out.
func (t *tracker) settle(id rowID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.unsettled, id)
}

// hasLateWrites reports whether outputs of a stopped handler wait to be deleted or released.
func (t *tracker) hasLateWrites() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.stopped && len(t.pending.deletes)+len(t.pending.releases) > 0
}

// The methods below are called with the mutex held; see [Outbox.track].

func (t *tracker) markPublished(out Output) {
	if out.Number >= t.published[out.Entity].number {
		t.published[out.Entity] = out.id()
	}
	t.markSuperseded(out)
}

// markSuperseded queues an output for deletion, without recording it as its entity's last published output.
func (t *tracker) markSuperseded(out Output) {
	delete(t.unsettled, out.id())
	t.pending.deletes = append(t.pending.deletes, Output{Number: out.Number, Entity: out.Entity, stamp: out.stamp})
}

func (t *tracker) markReleased(out Output) {
	delete(t.unsettled, out.id())
	t.released[out.Entity] = time.Now()
	t.pending.releases = append(t.pending.releases, out.id())
	async.Offer(t.hurry, struct{}{})
}

func (t *tracker) markRewriteFailed(r rewrite) {
	r.final = clone(r.final.Context(), r.final) // The middleware that has returned it may reuse its memory.
	t.released[r.output.Entity] = time.Now()
	t.pending.rewrites = append(t.pending.rewrites, r)
}

func (t *tracker) markDeleted(out Output) {
	if t.published[out.Entity] == out.id() {
		delete(t.published, out.Entity)
	}
}

// expiring returns the unsettled outputs whose reservation must be renewed now.
func (t *tracker) expiring(now time.Time) []rowID {
	var ids []rowID
	for id, reservedAt := range t.unsettled {
		if now.Sub(reservedAt) > reservation/5 {
			t.unsettled[id] = now
			ids = append(ids, id)
		}
	}
	return ids
}

func (t *tracker) pruneReleased(now time.Time) {
	if now.Sub(t.prunedAt) < reservation {
		return
	}
	t.prunedAt = now
	maps.DeleteFunc(t.released, func(entity string, at time.Time) bool {
		return now.Sub(at) > reservation && t.published[entity] == rowID{}
	})
}

func (t *tracker) hasWork() bool {
	awaitsHandoffs := len(t.unsettled) > 0 && !t.draining
	return awaitsHandoffs || len(t.pending.deletes)+len(t.pending.releases)+len(t.pending.rewrites) > 0
}

// flushInterval is how long published outputs wait to be deleted together. A crash meanwhile publishes them again.
const flushInterval = 100 * time.Millisecond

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
	o.logReservation(ctx, o.table.setDue(ctx, idsOf(outputs), 0))
	o.wakeup.wake()
}

// logReservation logs the error, if any, of a statement that renews or ends reservations.
func (o *Outbox) logReservation(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil {
		o.log.error("Can't update the reservation of outputs; it expires by itself", err)
	}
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

// Stop notes that the outbox's handler has stopped, and calls [Outbox.Wait]. A publish that hangs can outlast the handler.
// From now on, such a publish waits for its own background writes when it returns.
func Stop(o *Outbox) {
	o.tracker.mu.Lock()
	o.tracker.stopped = true
	o.tracker.mu.Unlock()
	o.Wait()
}

// lateWriteWait is how long a publish that returns after [Stop] waits for its background writes. It is short, because
// the shutdown may have used most of the Router's CloseTimeout by then.
const lateWriteWait = time.Second

// awaitLateWrites waits for the flusher if the handler has stopped. It runs on the Router's goroutine, for which
// Router.Close waits. Without this wait, the program could exit before a published output is deleted, and publish it
// again after a restart. Unlike [Outbox.Wait], it lets retries go on, because the process outlives Handler.Stop.
func (o *Outbox) awaitLateWrites() {
	t := &o.tracker
	t.mu.Lock()
	stopped, flushed := t.stopped, t.flushed
	t.mu.Unlock()
	if stopped && flushed != nil {
		select {
		case <-flushed:
		case <-time.After(lateWriteWait):
		}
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

// runFlusher makes the pending writes in batches until none is left. It runs in the background, so no message of a
// running handler waits for it.
func (o *Outbox) runFlusher(ctx context.Context) {
	t := &o.tracker
	for running := true; running; {
		// Pause to collect a batch, unless Router.Close may be waiting for the writes. Under testing/synctest such a
		// pause would never end, because goroutines that wait for the Router's mutexes stop the clock.
		if !t.hasLateWrites() {
			select {
			case <-time.After(flushInterval):
			case <-t.hurry:
				async.Pause(ctx, minPoll) // Linger so that the outputs of a transaction share a statement.
			}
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

	o.logReservation(ctx, o.table.setDue(ctx, expiring, reservation)) // A failed renewal is repeated in a second.
	if _, err := o.table.delete(ctx, idsOf(writes.deletes)); err != nil {
		o.log.error(logNotDeleted, err)
	}
	o.logReservation(ctx, o.table.setDue(ctx, writes.releases, 0))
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
