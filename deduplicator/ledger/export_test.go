package ledger

import (
	"context"
	"time"
)

// Open is New with another lease.
var Open = open

const (
	Lease     = defaultLease
	MaxResult = maxResult
)

// WithFinishLimit returns the same ledger, with another time for an attempt to record its outcome.
func WithFinishLimit(l *Ledger, limit time.Duration) *Ledger {
	other := *l
	other.finishLimit = limit
	return &other
}

// LateOutcomes returns how many outcomes wait for the database.
func LateOutcomes(l *Ledger) int {
	l.late.mu.Lock()
	defer l.late.mu.Unlock()
	return len(l.late.waiting)
}

// RecordLate writes the outcomes of a call that wait for the database.
func RecordLate(ctx context.Context, l *Ledger, key string) error { return l.late.record(ctx, key) }
