package core

import (
	"context"
	"strconv"
	"time"
)

// On MySQL, the store learns a transaction's session from the response to a new claim. If the connection goes silent before
// that response, or the claim was a duplicate's, the store cannot end the session. The server would keep the key locked for
// its wait_timeout of eight hours, and the message's entity would stop.
//
// So a transaction whose attempt has a time limit lowers wait_timeout to just above that limit. The server then ends only
// a session whose transaction the store has given up already.

// idleMargin leaves an attempt that has timed out the time for an orderly rollback.
const idleMargin = 3 * time.Second

// chooseIdleLimit returns MySQL's wait_timeout for a transaction with the context ctx, or 0 to keep the session's.
func (tx *Tx) chooseIdleLimit(ctx context.Context) time.Duration {
	usual := tx.store.server.IdleWait
	if usual == 0 {
		return 0
	}
	limit := usual
	if timeout := tx.claim.Timeout; timeout > 0 {
		limit = min(limit, timeout)
	}
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, max(0, time.Until(deadline)))
	}
	if limit += idleMargin; limit >= usual {
		return 0
	}
	return limit
}

// waitLimits are the limits that a transaction gives its session. A limit of 0 keeps the session's own.
type waitLimits struct{ lock, idle time.Duration }

func (tx *Tx) waitLimits() waitLimits { return waitLimits{lock: tx.lockLimit, idle: tx.idleLimit} }

// limitedWaits returns MySQL's assignments that set the limits.
func (s server) limitedWaits(limits waitLimits) []string {
	return s.assignWaits(limits, func(limit, _ time.Duration) time.Duration { return limit })
}

// restoredWaits returns the assignments that undo limitedWaits. They have numbers, because Vitess refuses DEFAULT, and
// ProxySQL answers it by locking the connection to one hostgroup.
func (s server) restoredWaits(limits waitLimits) []string {
	return s.assignWaits(limits, func(_, usual time.Duration) time.Duration { return usual })
}

// assignWaits assigns each variable that has a limit. Choose picks either that limit or the pool's usual value.
func (s server) assignWaits(limits waitLimits, choose func(limit, usual time.Duration) time.Duration) (all []string) {
	assign := func(name string, limit, usual time.Duration) {
		if limit > 0 {
			all = append(all, name+" = "+inSeconds(choose(limit, usual)))
		}
	}
	for _, variable := range s.UnsetLockWaits {
		assign(variable.Name, limits.lock, variable.Usual)
	}
	assign("wait_timeout", limits.idle, s.IdleWait)
	return all
}

func inSeconds(d time.Duration) string { return strconv.Itoa(int(d / time.Second)) }
