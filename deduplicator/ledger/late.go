package ledger

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

const (
	// maxLateBytes bounds the memory of [lateOutcomes]. Each outcome counts as lateOverhead plus its result and texts.
	maxLateBytes = 32 << 20
	lateOverhead = 8 << 10

	// lateLifetime is how long the write of an outcome is retried. Without a limit, retries on a closed pool would never
	// end, and a message whose outcome the database always refuses would wait for ever.
	lateLifetime = time.Hour

	latePause = 250 * time.Millisecond
)

// lateOutcomes keeps in memory the outcomes that could not be written, and records them when the database is back. Each
// is written under its attempt's token, so it changes nothing once anyone has taken the call over. A call whose outcome
// exceeds maxLateBytes or has expired becomes unknown, as if its process had died. The zero value is ready for concurrent
// use.
type lateOutcomes struct {
	mu      sync.Mutex
	waiting []*lateOutcome
	bytes   int

	// A timer retries the writes, because the message's next attempt may run on another instance. It is not a goroutine,
	// because a ledger has no Close that could wait for one.
	hasTimer bool
}

type lateOutcome struct {
	outcome
	of      *execution
	bytes   int
	expires time.Time
}

// add keeps an outcome for a later write, or drops it if the memory is used up. Older outcomes matter more: their calls
// were running when the outage began, and no call starts during it.
func (l *lateOutcomes) add(of *execution, o outcome) {
	size := lateOverhead + len(o.result) + len(o.reason) + len(of.id.message) + len(of.id.name)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.bytes+size > maxLateBytes {
		return
	}
	l.bytes += size
	l.waiting = append(l.waiting, &lateOutcome{outcome: o, of: of, bytes: size, expires: time.Now().Add(lateLifetime)})
	if !l.hasTimer {
		l.hasTimer = true
		time.AfterFunc(latePause, l.recordAll)
	}
}

// record writes the pending outcomes of the call with that key now, because the call's next attempt must see them.
func (l *lateOutcomes) record(ctx context.Context, key string) error {
	for late := l.find(key); late != nil; late = l.find(key) {
		if _, err := l.write(ctx, late); err != nil {
			return err
		}
	}
	return nil
}

// recordAll writes outcomes until none is left, or one fails.
func (l *lateOutcomes) recordAll() {
	for late := l.next(); late != nil; late = l.next() {
		ctx, cancel := context.WithTimeout(context.Background(), statementLimit)
		isRecorded, err := l.write(ctx, late)
		if e := late.of; isRecorded && late.state != stateUnknown {
			// Another instance may have seen the lease expire, and held the message as effect_unknown. Make that message
			// due. If this statement fails, an operator has to retry the message.
			_ = heldstore.RetryUnknownNow(ctx, e.store, sqldb.EncodeKey(e.id.handler), sqldb.EncodeKey(e.id.message))
		}
		cancel()
		if err != nil {
			time.AfterFunc(latePause, l.recordAll)
			return
		}
	}
}

func (l *lateOutcomes) find(key string) *lateOutcome {
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.IndexFunc(l.waiting, func(late *lateOutcome) bool { return late.of.key == key }); i >= 0 {
		return l.waiting[i]
	}
	return nil
}

// next returns the outcomes round-robin, so that a write that always fails blocks no other. Once next has returned nil,
// add starts a new timer.
func (l *lateOutcomes) next() *lateOutcome {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.waiting) == 0 {
		l.waiting, l.hasTimer = nil, false
		return nil
	}
	first := l.waiting[0]
	l.waiting = append(slices.Delete(l.waiting, 0, 1), first)
	return first
}

// write tries to record an outcome. It keeps the outcome only if the write fails and the outcome has not expired.
func (l *lateOutcomes) write(ctx context.Context, late *lateOutcome) (isRecorded bool, err error) {
	isRecorded, err = late.of.finishOnce(ctx, late.outcome)
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.waiting, late); i >= 0 && (err == nil || time.Now().After(late.expires)) {
		l.waiting = slices.Delete(l.waiting, i, i+1)
		l.bytes -= late.bytes
	}
	return isRecorded, err
}
