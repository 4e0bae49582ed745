package failure

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// slowAttempt is the duration from which an attempt counts as a call that hangs.
const slowAttempt = time.Second

// pauseKind says what follows a pause.
type pauseKind int

const (
	beforeRetry      pauseKind = iota // a retry after a failure that counted towards the limit of attempts
	beforeProbe                       // an uncounted attempt of a waiting message, as in an outage
	beforeFreeRetry                   // a retry after a missing parent row, which did not count
	beforeDeadLetter                  // a publish to the poison queue
)

// round is a message's position in a series of growing backoffs.
type round struct {
	retries int           // the number of retries so far
	backoff time.Duration // the pause before the next retry, without jitter
}

// next counts a retry, and returns the pause before it.
func (r *round) next() time.Duration {
	pause := async.Jitter(r.backoff)
	r.retries, r.backoff = r.retries+1, min(3*r.backoff, scheduler.MaxImmediateBackoff)
	return pause
}

// pacer decides what a delivery holds between its attempts: its place, a retry slot, a permit, or nothing. The package
// comment has the rules. Without the option Concurrency, places and slots have no limit, so only the pauses remain.
type pacer struct {
	place     *prefetch.Place // Nil unless one of this module's subscribers has delivered the message to this handler.
	slot      *prefetch.Slot
	hasPermit bool

	verdict       verdict // Of the last attempt.
	nextAttempt   prefetch.Attempt
	hasQueued     bool          // The message has had to wait for a place.
	queuedBackoff time.Duration // The backoff time that has passed while the message queued for a slot.
}

// takePlace reports false if the delivery ends before a place is free.
func (p *pacer) takePlace(ctx context.Context) bool {
	isTaken, hasWaited := p.place.Take(ctx, p.nextAttempt)
	p.hasQueued = p.hasQueued || hasWaited
	return isTaken
}

// noteFailure records how an attempt has ended, and how long it took.
func (p *pacer) noteFailure(ctx context.Context, v verdict, took time.Duration) {
	if hasStoppedWaiting := p.verdict.waitsFor != notWaiting && v.waitsFor == notWaiting; hasStoppedWaiting {
		p.freeSlot(0) // A probe slot is only for a waiting message.
	}
	p.verdict = v
	p.place.NoteFailure()
	switch {
	case plain.HasDeadline(ctx):
		// Keep the priority of a first attempt. The message could expire while it lets others go first.
	case took > slowAttempt:
		p.nextAttempt = prefetch.SlowRetry
	default:
		p.nextAttempt = prefetch.QuickRetry
	}
}

// pause waits for at least length, and until the message may go on. It reports false if the delivery ends first.
func (p *pacer) pause(ctx context.Context, length time.Duration, kind pauseKind) bool {
	end := time.Now().Add(length)
	switch {
	case p.place == nil, p.verdict.restsHandler:
	case p.verdict.isVictim:
		// A deadlock victim keeps its place, because a new message in that place would add to the deadlocks.
	case kind == beforeFreeRetry:
		p.place.Leave()
		p.restSlot()
	case p.hasPermit, p.verdict.isBadData:
		p.place.Leave()
	case p.verdict.delay > 0, plain.HasDeadline(ctx):
		// Keep the place unless a permit arrives. A requested delay is meant to throttle the handler, and a message with a
		// deadline would expire in a queue.
		p.awaitPermit(ctx, end)
	default:
		p.place.Leave()
		if p.slot != nil {
			p.pauseInSlot(ctx, end, kind)
		}
		if p.slot == nil && !p.hasPermit && kind != beforeDeadLetter {
			p.queueForSlot(ctx, end, kind)
		}
		return goesOnAfter(ctx, end)
	}
	if kind == beforeProbe {
		// The message may wait for ever, and needs no slot for its next attempt.
		defer p.freeSlot(0)
	}
	return goesOnAfter(ctx, end)
}

// pauseInSlot pauses in the slot that the message already has. A waiting message frees the slot afterwards, so that
// waiting messages take turns.
func (p *pacer) pauseInSlot(ctx context.Context, end time.Time, kind pauseKind) {
	if p.awaitPermit(ctx, end); kind == beforeProbe {
		p.freeSlot(0)
	}
}

// queueForSlot returns when the message has a permit, or has a slot and its pause has ended.
func (p *pacer) queueForSlot(ctx context.Context, end time.Time, kind pauseKind) {
	if kind == beforeProbe {
		p.slot = p.place.RequestProbeSlot()
	} else {
		p.slot = p.place.RequestSlot()
	}
	if began := time.Now(); !async.IsClosed(p.slot.Granted()) {
		if plain.Await(ctx, p.slot.Granted(), p.place.Permits()) {
			p.usePermit()
			return
		}
		if kind == beforeRetry {
			p.queuedBackoff += min(time.Since(began), end.Sub(began))
		}
	}
	p.awaitPermit(ctx, end)
}

// awaitPermit returns at end, or as soon as the message gets a permit. If end has passed, it takes no permit.
func (p *pacer) awaitPermit(ctx context.Context, end time.Time) {
	if rest := time.Until(end); rest > 0 && plain.Await(ctx, time.After(rest), p.place.Permits()) {
		p.usePermit()
	}
}

func (p *pacer) usePermit() {
	p.hasPermit = true
	p.leave()
}

// restSlot frees the slot after a delay: the backoff time that the message spent queueing instead of in the slot.
// Otherwise a long queue of messages, whose backoffs have all passed, would be poisoned in one go.
func (p *pacer) restSlot() {
	p.freeSlot(p.queuedBackoff)
	p.queuedBackoff = 0
}

// leave frees the place and the slot.
func (p *pacer) leave() {
	p.place.Leave()
	p.freeSlot(0)
}

func (p *pacer) freeSlot(rest time.Duration) {
	p.slot.Free(rest)
	p.slot = nil
}

// goesOnAfter waits until end, and reports false if the delivery ends first.
func goesOnAfter(ctx context.Context, end time.Time) bool {
	if rest := time.Until(end); rest > 0 {
		plain.Await(ctx, time.After(rest), nil)
	} else {
		prefetch.SetWaiting(ctx, false) // The HandlerTimeout starts anew even after the shortest pause.
	}
	return ctx.Err() == nil && !plain.IsBeingStopped(ctx)
}
