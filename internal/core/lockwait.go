package core

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// lockPatience is how long a claim with a [LockWait] is retried after lock timeouts. It lets a brief conflict, as with
// NOWAIT, pass unnoticed.
const lockPatience = time.Second

// LockWait is what locks have done to a message, across its attempts. It is safe for concurrent use.
//
// It is for a caller that keeps its message after [ErrUnavailable], and tries it again. The store then returns that error
// soon after a lock timeout, because its own retries would add up to the attempt's timeout, and look like a hang. Other
// callers may have no second try, so the store retries their work as it does after a serialization failure.
type LockWait struct {
	timeout atomic.Pointer[error]  // the last lock timeout
	expired atomic.Pointer[victim] // See [victim.resume].
}

// WithLockWait returns claim with a wait, which may be nil.
func WithLockWait(claim Claim, wait *LockWait) Claim {
	claim.lockWait = wait
	return claim
}

// note records err if it is a lock timeout, and reports whether it has. A nil LockWait records nothing.
func (w *LockWait) note(err error) bool {
	if w == nil || !sqldb.Locked(err) {
		return false
	}
	w.timeout.Store(new(err))
	return true
}

// Excuse is for an attempt whose time has run out. It returns an error if the message has met a lock timeout, and otherwise
// nil, as a nil LockWait does. A lock timeout is an excuse only once, so that a message still fails if it hangs afterwards.
func (w *LockWait) Excuse() error {
	if w != nil {
		if cause := w.timeout.Swap(nil); cause != nil {
			return fmt.Errorf("deduplicator: waiting for a lock has used up the message's time: %w", *cause)
		}
	}
	return nil
}

// IsQueued reports whether the message's next attempt begins in the queue of deadlock victims.
func (w *LockWait) IsQueued() bool { return w.expired.Load() != nil }
