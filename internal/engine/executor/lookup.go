package executor

import (
	"context"
	"sync/atomic"
)

// Looking keys up before they are claimed saves a duplicate its transaction, and costs a new message a round trip. So it
// is done only while duplicates are likely.
const (
	// One duplicate rolls a whole group's claim back. After one, this many groups look their keys up.
	lookupsAfterDuplicate = 4

	// After this many single duplicates in a row, a topic is probably being replayed. Single messages then look their
	// keys up, until one of them needs its transaction.
	streakOfReplay = 8
)

// lookups decides when a handler's keys are looked up.
type lookups struct {
	groups atomic.Int32 // The number of coming groups that will look their keys up.
	streak atomic.Int32 // The number of single messages in a row for which a look-up would have sufficed.
}

// count updates the streak of duplicates after a transaction, given its value at the transaction's start. Duplicates
// that overlap in time count as one. Otherwise many shards, with a duplicate each, would pass for a replay.
func (l *lookups) count(t *transaction, err error, streak int32) {
	switch job := t.jobs[0]; {
	case len(t.claimed) == 0, job.Held != nil:
		// Nothing from the broker was claimed.
	case err == nil && t.duplicate && job.finding.LookupSuffices:
		l.streak.CompareAndSwap(streak, streak+1)
	default:
		l.streak.Store(0)
	}
}

// lookUp marks the duplicates of a batch, if it is likely to have any.
func (e *Executor) lookUp(ctx context.Context, batch []*Job) {
	switch first := batch[0]; {
	case first.Held != nil, first.lookedUp:
	case len(batch) > 1 && e.lookups.groups.Load() > 0:
		e.lookups.groups.Add(-1)
		e.markDuplicates(ctx, batch)
	case len(batch) == 1 && e.lookups.streak.Load() >= streakOfReplay:
		if first.Chain != nil {
			first.Chain.Close() // The look-up needs a slot, and the chain's open transaction may have the only one.
		}
		first.duplicate = e.Policy.Store.IsDuplicate(first.ctx, first.claim)
		if !first.duplicate {
			e.lookups.streak.Store(0)
		}
	}
}

// markDuplicates looks up the keys of jobs, and reports whether it found a duplicate that was not known.
func (e *Executor) markDuplicates(ctx context.Context, jobs []*Job) (found bool) {
	recorded, err := e.Policy.Store.Duplicates(ctx, claimsOf(jobs))
	if err != nil {
		return false
	}
	var duplicates []*Job
	for i, job := range jobs {
		job.lookedUp = true
		if recorded[i] && !job.duplicate {
			duplicates = append(duplicates, job)
		}
	}
	if len(duplicates) == 0 {
		return false
	}
	e.lookups.groups.Store(lookupsAfterDuplicate)
	originals, err := e.unreadOriginals(ctx, duplicates)
	if err != nil || len(originals) > 0 {
		// A duplicate may correct an unreadable original. Leave the jobs unmarked: a correction is applied only when its
		// job runs alone.
		return false
	}
	for _, job := range duplicates {
		job.duplicate = true
	}
	return true
}
