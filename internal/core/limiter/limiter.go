package limiter

import (
	"container/list"
	"context"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// Limiter bounds the transactions of a store. The waiters of one handler are served in order of arrival. Between
// handlers, a free slot goes to the handler that has the fewest, and some slots are kept for handlers that have none.
// So a slow handler with a long queue does not stop the others.
//
// Statements outside those transactions count too. One of them always runs, since a transaction or its handler may be
// waiting for it. Further ones take free slots before transactions do, but at most half of all slots.
type Limiter struct {
	limit func() int

	mu       sync.Mutex
	handlers map[string]*handlerSlots
	queued   map[*handlerSlots]struct{} // handlers with waiters
	running  int                        // slots in use
	active   int                        // handlers that have a slot
	withheld int                        // see Withhold
	arrivals uint64

	retries    heldShare    // Retries count in running, but not in handlers, queued or active.
	statements handlerSlots // Statements count in none of the fields above.
}

type handlerSlots struct {
	running    int
	waiters    list.List // of *slotRequest
	forRetries bool
}

type slotRequest struct {
	arrival uint64
	granted chan struct{}
	place   *list.Element // in the queue; nil once it is granted
	left    bool
}

// New returns a limiter that asks limit for the number of slots, which may change.
func New(limit func() int) *Limiter {
	return &Limiter{
		limit: limit, handlers: map[string]*handlerSlots{}, queued: map[*handlerSlots]struct{}{},
		retries: heldShare{handlers: map[string]*handlerSlots{}, queued: map[*handlerSlots]struct{}{}},
	}
}

// Register announces a handler, so that a slot is kept for its first message.
func (l *Limiter) Register(handler string) { l.slotsIn(l.handlers, handler, false) }

// slotsIn returns a handler's entry in l.handlers or in l.retries.handlers, and adds it if it is missing.
func (l *Limiter) slotsIn(handlers map[string]*handlerSlots, handler string, forRetries bool) *handlerSlots {
	l.mu.Lock()
	defer l.mu.Unlock()
	slots := handlers[handler]
	if slots == nil {
		slots = &handlerSlots{forRetries: forRetries}
		handlers[handler] = slots
	}
	return slots
}

// Acquire waits for a slot for a transaction. Release may be called more than once, and concurrently.
func (l *Limiter) Acquire(ctx context.Context, handler string) (release func(), err error) {
	return l.await(ctx, l.slotsIn(l.handlers, handler, false))
}

// AcquireStatement is Acquire for a statement outside the transactions of messages.
func (l *Limiter) AcquireStatement(ctx context.Context) (release func(), err error) {
	return l.await(ctx, &l.statements)
}

// Withhold lowers the limit by one, for a connection that stays in use after its transaction has released its slot.
// Restore may be called more than once.
func (l *Limiter) Withhold() (restore func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.withheld++
	return sync.OnceFunc(func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.withheld--
		l.grant()
	})
}

func (l *Limiter) await(ctx context.Context, slots *handlerSlots) (release func(), err error) {
	request := l.enqueue(slots)
	release = func() { l.leave(slots, request) }
	select {
	case <-request.granted:
		return release, nil
	case <-ctx.Done():
		release()
		return nil, ctx.Err()
	}
}

func (l *Limiter) enqueue(slots *handlerSlots) *slotRequest {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.arrivals++
	request := &slotRequest{arrival: l.arrivals, granted: make(chan struct{})}
	request.place = slots.waiters.PushBack(request)
	if slots.forRetries {
		l.retries.queued[slots] = struct{}{}
	} else if slots != &l.statements {
		l.queued[slots] = struct{}{}
	}
	l.grant()
	return request
}

// leave withdraws a request, or frees its slot if it has one.
func (l *Limiter) leave(slots *handlerSlots, request *slotRequest) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if request.left {
		return
	}
	request.left = true
	if request.place != nil {
		l.dequeue(slots, request)
		return
	}
	slots.running--
	if slots != &l.statements {
		l.running--
		if slots.forRetries {
			l.retries.running--
		} else if slots.running == 0 {
			l.active--
		}
	}
	l.grant()
}

func (l *Limiter) dequeue(slots *handlerSlots, request *slotRequest) {
	slots.waiters.Remove(request.place)
	request.place = nil
	if slots.waiters.Len() == 0 {
		delete(l.queued, slots)
		delete(l.retries.queued, slots)
	}
}

// grant hands out the free slots.
func (l *Limiter) grant() {
	l.grantStatements()
	l.grantRetries()
	for len(l.queued) > 0 {
		limit := l.transactionLimit()
		if l.running >= limit {
			return
		}
		slots := neediest(l.queued)
		if slots.running > 0 && l.running >= limit-l.reserved(limit) {
			return
		}
		if slots.running == 0 {
			l.active++
		}
		l.running++
		l.start(slots)
	}
	l.grantRetries() // No new message waits any more, so retries need not yield.
}

func (l *Limiter) capacity() int { return l.limit() - l.withheld }

func (l *Limiter) transactionLimit() int { return l.capacity() - max(0, l.statements.running-1) }

// reserved keeps a slot for each idle handler, up to an eighth of all slots.
func (l *Limiter) reserved(limit int) int { return min(len(l.handlers)-l.active, max(1, limit/8)) }

// start grants the first request.
func (l *Limiter) start(slots *handlerSlots) {
	slots.running++
	request := slots.first()
	l.dequeue(slots, request)
	close(request.granted)
}

func (l *Limiter) grantStatements() {
	slots := &l.statements
	for slots.waiters.Len() > 0 {
		// The first statement needs no slot. After one more has started, statements use as many slots as there are running
		// statements now.
		if borrowed := slots.running; borrowed > 0 {
			limit := l.capacity()
			if borrowed > limit/2 || l.running+borrowed > limit {
				return
			}
		}
		l.start(slots)
	}
}

// neediest returns the waiting handler with the fewest slots, and among equals the one that has waited longest.
func neediest(queued map[*handlerSlots]struct{}) *handlerSlots {
	var best *handlerSlots
	for slots := range queued {
		switch {
		case best == nil, slots.running < best.running:
			best = slots
		case slots.running == best.running && slots.first().arrival < best.first().arrival:
			best = slots
		}
	}
	return best
}

func (h *handlerSlots) first() *slotRequest {
	request, _ := h.waiters.Front().Value.(*slotRequest)
	return request
}

const (
	// sqliteTransactions is the default limit on SQLite, where all but one transaction wait for the write lock.
	sqliteTransactions = 40

	// maxDefaultTransactions caps the default limit for a pool without a size.
	maxDefaultTransactions = 128
)

// Default derives the limit from the connections that the pool and the server allow; 0 is unlimited.
func Default(pool, server int) int {
	switch {
	case pool == 0 && server == 0:
		return sqliteTransactions
	case pool == 0:
		// Leave room for two instances on the server, as during a rolling deploy.
		return max(1, min(server*2/5, maxDefaultTransactions))
	case server > 0:
		pool = min(pool, server*9/10)
	}
	// One spare connection is for heartbeats, and one for other statements. In a small pool they share it.
	spare := 2
	if pool < 8 {
		spare = 1
	}
	return max(1, pool-spare)
}

// heldShare tracks the slots that retries of held messages use. Each handler's scheduler bounds its own retries, but
// knows neither the retries nor the new messages of other handlers.
type heldShare struct {
	handlers map[string]*handlerSlots
	queued   map[*handlerSlots]struct{}
	running  int
	demand   scheduler.Demand // how many slots new messages have needed recently
}

// AcquireRetry is Acquire for a held message.
func (l *Limiter) AcquireRetry(ctx context.Context, handler string) (release func(), err error) {
	return l.await(ctx, l.slotsIn(l.retries.handlers, handler, true))
}

// grantRetries hands free slots to retries, as far as their share allows.
func (l *Limiter) grantRetries() {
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

// isWithinShare reports whether retries may take another slot. A handler with no running retry may exceed their share,
// so that one handler's hung retries do not stop those of all others.
func (r *heldShare) isWithinShare(slots *handlerSlots, limit int) bool {
	share := r.demand.HeldLimit(limit)
	if slots.running == 0 {
		share = max(share, min(share+scheduler.HeldGuarantee(limit), limit-1))
	}
	return r.running < share
}

// goesBeforeLive reports whether a retry gets a slot for which a new message waits too. It does if retries have less
// than their guaranteed share, or if the retry has waited longer than the message.
func (l *Limiter) goesBeforeLive(slots *handlerSlots, limit int) bool {
	isGuaranteed := limit > 1 && l.retries.running < scheduler.HeldGuarantee(limit)
	return isGuaranteed || slots.first().arrival < neediest(l.queued).first().arrival
}
