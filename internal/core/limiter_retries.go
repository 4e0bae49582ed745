package core

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// retrySlots is the share of a limiter for held messages. Each handler's scheduler bounds its own retries, but does not
// know those of other handlers, nor their live messages.
type retrySlots struct {
	handlers map[string]*handlerSlots
	queued   map[*handlerSlots]struct{}
	running  int
	demand   scheduler.Demand // of live transactions
}

// acquireFor is acquire for a claim, which may be that of a held message.
func (l *limiter) acquireFor(ctx context.Context, claim *Claim) (release func(), err error) {
	if claim.Held == nil {
		return l.acquire(ctx, claim.Handler)
	}
	l.mu.Lock()
	slots := l.retries.handlers[claim.Handler]
	if slots == nil {
		slots = &handlerSlots{forRetries: true}
		l.retries.handlers[claim.Handler] = slots
	}
	l.mu.Unlock()
	return l.await(ctx, slots)
}

// grantRetries hands free slots to retries, as far as their share allows.
func (l *limiter) grantRetries() {
	r := &l.retries
	if len(r.handlers) == 0 {
		return
	}
	live := l.running - r.running + min(1, len(l.queued))
	r.demand.Set(time.Now(), live)
	for len(r.queued) > 0 {
		limit, slots := l.transactionLimit(), neediest(r.queued)
		hasFreeSlot := l.running < limit && (r.running == 0 || l.running < limit-l.reserved(limit))
		if !hasFreeSlot || !r.isWithinShare(slots, limit) || len(l.queued) > 0 && !l.goesBeforeLive(slots, limit) {
			return
		}
		l.running++
		r.running++
		l.start(slots)
	}
}

// isWithinShare lets a handler's first retry exceed the share, so that hung retries of one do not stop all others.
func (r *retrySlots) isWithinShare(slots *handlerSlots, limit int) bool {
	share := r.demand.HeldLimit(limit)
	if slots.running == 0 {
		share = max(share, min(share+scheduler.HeldGuarantee(limit), limit-1))
	}
	return r.running < share
}

// goesBeforeLive reports whether a retry has the guaranteed share to claim, or else has waited longer.
func (l *limiter) goesBeforeLive(slots *handlerSlots, limit int) bool {
	isGuaranteed := limit > 1 && l.retries.running < scheduler.HeldGuarantee(limit)
	return isGuaranteed || slots.first().arrival < neediest(l.queued).first().arrival
}
