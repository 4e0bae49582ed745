package core

import (
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// lockPatience is how long a claim with a [LockWait] is retried after lock timeouts. It lets a brief conflict, as with
// NOWAIT, pass unnoticed.
const lockPatience = time.Second

// LockWait is for a caller that keeps its message after [ErrUnavailable], and tries it again. The store then returns that
// error soon after a lock timeout. Its own retries would add up to the attempt's timeout, and look like a hang.
//
// Other callers may have no second try, so the store retries their work as it does after a serialization failure.
type LockWait struct {
	// Timeout is the error of the last lock timeout, or nil.
	Timeout error
}

// WithLockWait returns claim with a wait, which the store writes during each call with that claim.
func WithLockWait(claim Claim, wait *LockWait) Claim {
	claim.lockWait = wait
	return claim
}

// note records err if it is a lock timeout, and reports whether it has. A nil LockWait records nothing.
func (w *LockWait) note(err error) bool {
	if w == nil || !sqldb.Locked(err) {
		return false
	}
	w.Timeout = err
	return true
}
