package executor

import (
	"sync"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

const warnSplits = "the handler keeps failing only when several messages share a transaction, so they are rolled back " +
	"and run again in smaller parts: make its statements work for several events of one row, check it with " +
	"handlertest.TestGroups, or lower Groups. The error is: "

// An error is unexplained if all messages of its batch commit later without a failure of their own. A dependency that
// fails at random causes some of those, so they are weighed. Each batch that commits at once takes 1 off the score.
const (
	statementErrorWeight = 10
	otherErrorWeight     = 4 // Only in batches of up to smallBatch messages, which random errors rarely hit.
	smallBatch           = 4
	scoreForWarning      = 50
)

// splitWatch finds a handler that fails because of sharing, and not because of any one message.
type splitWatch struct {
	score atomic.Int64 // Written under mu.

	mu     sync.Mutex
	cause  string // of the last unexplained error
	warned bool
}

// incident is a handler's error in a shared transaction. Its jobs point to it until they are part of another.
type incident struct {
	failure     *Failure
	weight      int64
	uncommitted atomic.Int64
}

// noteSplit is called when a shared transaction is split because of err.
func (e *Executor) noteSplit(t *transaction, err error) {
	if e.ObserveSplit != nil {
		e.ObserveSplit(t.jobs[0].ctx)
	}
	var opened *incident
	reason := t.progress.reason
	if isWorkError(err) && (reason == heldstore.Failed || reason == heldstore.Permanent) {
		opened = &incident{failure: newFailure(reason, err)}
		opened.uncommitted.Store(int64(len(t.jobs)))
		switch {
		case sqldb.Transient(err), opened.failure.Retry.Class == scheduler.Network:
		case sqldb.Answered(err):
			opened.weight = statementErrorWeight
		case len(t.jobs) <= smallBatch:
			opened.weight = otherErrorWeight
		}
	}
	for _, job := range t.jobs {
		job.incident = opened
	}
}

// noteCommitted is called for the jobs that a transaction has settled.
func (e *Executor) noteCommitted(jobs []*Job) {
	for _, job := range jobs {
		if job.incident != nil && job.incident.uncommitted.Add(-1) == 0 && e.splits.add(job.incident) {
			e.Warn(warnSplits + text.Loggable(job.incident.failure.Err).Error())
		}
	}
	if w := &e.splits; len(jobs) > 1 && jobs[0].incident == nil && w.score.Load() > 0 {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.score.Store(max(0, w.score.Load()-1))
	}
}

// add reports whether it is time for the warning.
func (w *splitWatch) add(unexplained *incident) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.cause = unexplained.failure.Retry.Cause
	if w.score.Add(unexplained.weight) < scoreForWarning || w.warned {
		return false
	}
	w.warned = true
	return true
}

// failedAlone is called with the result of a job that had a transaction of its own.
func (w *splitWatch) failedAlone(job *Job, result Result) {
	job.incident = nil
	if result.Failure == nil || w.score.Load() == 0 {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if result.Failure.Retry.Cause == w.cause {
		w.score.Store(0)
	}
}
