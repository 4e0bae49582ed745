package executor

import (
	"sync"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

const warnSplits = "the handler keeps failing only when several messages share a transaction, so they are rolled back " +
	"and run again in smaller parts: make its statements work for several events of one row, check it with " +
	"handlertest.TestGroups, or lower Groups. The error is: "

// An error is unexplained if all messages of its batch commit later without a failure of their own. A dependency that
// fails at random causes such errors too, so each only adds a weight to a score, and a high score gives the warning.
// Each batch that commits at once takes 1 off the score.
const (
	statementErrorWeight = 10
	otherErrorWeight     = 4 // Only in batches of up to smallBatch messages, which random errors rarely hit.
	smallBatch           = 4
	scoreForWarning      = 50
)

// splitWatch finds a handler that fails because messages share a transaction, and not because of any one message.
type splitWatch struct {
	score atomic.Int64 // Written under mu.

	mu     sync.Mutex
	cause  string // of the last unexplained error
	warned bool
}

// incident is a handler's error in a shared transaction. The transaction's jobs point to it until they are part of
// another incident.
type incident struct {
	failure     *Failure
	weight      int64
	uncommitted atomic.Int64
}

// noteSplit reports the split of a shared transaction to the observer, and opens an incident if a handler's error
// caused it.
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
		case sqldb.Transient(err), sqldb.OutdatedStatement(err), opened.failure.Retry.Class == scheduler.Network:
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

// noteCommitted updates the score of the [splitWatch] after jobs have committed, and warns if it gets too high.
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

// add adds the incident's weight to the score, and reports whether it is time for the warning.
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

// failedAlone resets the score if a job has failed in its own transaction with the cause of the last unexplained error.
// Sharing a transaction was then not to blame.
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
