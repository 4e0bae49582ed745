package core

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// A handler or a trigger can swallow the error of a lock timeout, and commit without its write. So on PostgreSQL the store
// looks a slow transaction up in pg_locks, and ends a long wait before the limit of locklimit.go does:
//
//   - Once a statement has waited for half of the limit, its transaction yields: the store cancels the statement, and rolls
//     back whatever the handler returns. At a shutdown or a rebalance, a waiting transaction yields at once.
//   - A timeout during a wait for a lock uses no attempt.
//   - The limit ends the waits that the store cannot cancel: those of a commit, and those in a full pool. If the store has
//     been unable to look for so long that the limit may have ended a statement, the transaction is in doubt. It is
//     rolled back too, and its message's next transaction has no limit, so that a statement which is only slow can commit.
//
// PostgreSQL can cancel only whatever a session runs when the signal arrives, and by then the lock may have been granted.
// The signal must hit neither a COMMIT, which would stop waiting for the standby, nor the session's next transaction. So a
// transaction has yielded before the signal is sent, and then never commits. Its rollback waits for the signal.

const (
	// longestLookInterval is the time between two looks, unless the limit needs a shorter one.
	longestLookInterval = time.Second

	// deadlockDelay is how long PostgreSQL waits by default before it looks for a deadlock. No wait is overdue before that.
	deadlockDelay = time.Second
)

// blockedError has the code of a lock timeout, and so its consequences. It does not wrap the handler's error, whose marks
// must not decide the message's fate.
type blockedError struct{ details string }

func (e blockedError) Error() string  { return ErrLocked.Error() + ": " + e.details }
func (blockedError) Unwrap() error    { return ErrLocked }
func (blockedError) SQLState() string { return "55P03" }

// lockWatch is what a transaction knows about its waits for locks. On MySQL nothing looks.
type lockWatch struct {
	// These are set before the transaction begins. The limit stays here if it is lifted: see [Tx.liftLockLimit].
	limit               time.Duration
	isLifted, isPatient bool
	liftedAt            time.Time

	mu    sync.Mutex
	timer *time.Timer // of the next look; nil unless the transaction is being watched

	looks, blockedLooks int
	lastBlockedLook     int       // the value of looks when a wait was last seen
	holder              int       // the process id of the session that has caused that wait, or 0
	clearUntil          time.Time // No wait that has begun earlier can still last.

	hasMissedLook         bool
	hasYielded, isInDoubt bool
	isEnding              bool          // The work has returned, so it is too late for either of those.
	signalled             chan struct{} // nil until the cancellation is sent, and closed once the server has responded
}

func (w *lockWatch) interval() time.Duration {
	return min(longestLookInterval, cmp.Or(w.limit/4, longestLookInterval))
}

// watchLocks starts the watch. [Tx.runToCommit] stops it.
func (tx *Tx) watchLocks(ctx context.Context) {
	if w := &tx.locks; tx.mayWaitForLocks() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.clearUntil, w.timer = time.Now(), time.AfterFunc(w.interval(), func() { tx.lookForLocks(ctx) })
	}
}

func (w *lockWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer != nil {
		w.timer.Stop()
		w.timer = nil
	}
}

// lookForLocks takes one look, and schedules the next.
func (tx *Tx) lookForLocks(ctx context.Context) {
	w := &tx.locks
	w.mu.Lock()
	isEnding := w.isEnding
	w.mu.Unlock()

	// A transaction that runs no statement waits for no lock, and so needs no query. A commit does not show as a statement.
	survey := &lockSurvey{began: time.Now()}
	if isEnding || sqldb.HasOpenRows(tx.Tx) {
		survey = tx.store.surveyLocks(w.interval())
	}
	isLeaving := tx.claim.watcher != nil && tx.claim.watcher.IsLeaving(ctx)

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer == nil || ctx.Err() != nil {
		return
	}
	w.timer.Reset(w.interval())
	if survey == nil {
		w.hasMissedLook = true
		return
	}
	waited, isBlocked := w.note(survey, tx.tag)
	isOverdue := waited > max(w.limit/2, deadlockDelay) && !w.isPatient
	canCancel := w.limit > 0 && !w.isEnding && w.signalled == nil
	if isBlocked && canCancel && (isOverdue || isLeaving) {
		w.hasYielded = true
		tx.store.workers.start(func() { tx.cancelWait(ctx) })
	}
}

// note records a look at the transaction with the tag. The caller has w.mu.
func (w *lockWatch) note(survey *lockSurvey, tag int64) (waited time.Duration, isBlocked bool) {
	w.checkForDoubt()
	statement, isBlocked := survey.byTag[tag]
	if since := survey.began.Add(-statement.waited); since.After(w.clearUntil) {
		w.clearUntil = since
	}
	if w.looks++; isBlocked {
		w.blockedLooks++
		w.lastBlockedLook, w.holder = w.looks, cmp.Or(survey.holderFor(statement.pid), w.holder)
	}
	return statement.waited, isBlocked
}

// checkForDoubt notes if the limit may have ended a statement since the last look. The caller has w.mu.
func (w *lockWatch) checkForDoubt() {
	hasLimit := w.timer != nil && w.limit > 0 && !w.isLifted
	if hasLimit && !w.isEnding && time.Since(w.clearUntil) >= w.limit {
		w.isInDoubt = true
	}
}

// cancelWait cancels the statement of a transaction that has yielded, if that still waits for a lock. It sends at most
// one cancellation for each transaction. If that fails, the limit ends the wait.
func (tx *Tx) cancelWait(ctx context.Context) {
	w, signalled := &tx.locks, make(chan struct{})
	_ = postgres{}.intervene(ctx, tx.store, func(ctx context.Context, other *sql.Tx) error {
		// Decide only now that there is a connection, or a rollback in a full pool would wait for one too.
		w.mu.Lock()
		maySend := w.signalled == nil && !w.isEnding
		if maySend {
			w.signalled = signalled
		}
		w.mu.Unlock()
		if !maySend {
			return nil
		}
		_, err := other.ExecContext(ctx, "SELECT pg_cancel_backend(l.pid)"+fromTagLock+" AND a.wait_event_type = 'Lock'", tx.tag)
		if err == nil || sqldb.Answered(err) {
			close(signalled)
		}
		return err
	})
}

// finish is called when the work is over, and returns an error if the transaction must not commit. No cancellation is
// sent afterwards. The looks go on, to name the lock that a commit waits for.
func (w *lockWatch) finish() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.checkForDoubt()
	if w.isEnding = true; w.hasYielded || w.isInDoubt {
		return ErrLocked
	}
	return nil
}

// awaitSignal must precede a rollback. It returns when no cancellation is on its way any more, or when ctx ends.
func (w *lockWatch) awaitSignal(ctx context.Context) {
	w.mu.Lock()
	w.checkForDoubt()
	signalled := w.signalled
	w.isEnding = true
	w.mu.Unlock()
	if signalled != nil {
		select {
		case <-signalled:
		case <-ctx.Done():
		}
	}
}

// excuse returns the error with which the message waits, if a lock may have made the work fail with cause, and otherwise
// nil. RollbackErr is the error of the rollback that has followed.
func (tx *Tx) excuse(ctx context.Context, cause, rollbackErr error) error {
	w := &tx.locks
	w.mu.Lock()
	defer w.mu.Unlock()

	// The very last look may have come just after a timeout. Without a limit, it is enough that the looks do not rule a wait
	// out. The message's next transaction has the limit again, so a handler that hangs still fails.
	mayHaveWaited := w.blockedLooks > 0 || w.looks == 0 || w.hasMissedLook
	wasWaiting := w.isLifted && mayHaveWaited || w.blockedLooks > 0 && w.looks-w.lastBlockedLook < 2

	// Drivers close the connection when a statement's context ends, which shows even if the handler hides the error.
	hasOwnTimeout := errors.Is(cause, context.DeadlineExceeded) || sqldb.AnyTimeout(cause) || mayBeOpen(rollbackErr)
	isMarked := HasRetryMark(cause)
	switch {
	case w.hasYielded:
		tx.claim.lockWait.hasYielded.Store(true)
	case ctx.Err() != nil:
		// In a queue for a busy row, each wait is short, but together they can take most of the attempt's time.
		if !wasWaiting && 2*w.blockedLooks <= w.looks || tx.hangsAgain(rollbackErr) {
			return nil
		}
	case w.isInDoubt && (wasWaiting || sqldb.Locked(cause) && !isMarked):
		tx.claim.lockWait.hasYielded.Store(true) // The store has seen the wait or its error, so there is no doubt.
	case w.isInDoubt:
		tx.claim.lockWait.wasInDoubt.Store(true)
		return blockedError{"a statement may have met the lock timeout while the store could not read pg_locks; is the pool full?"}
	case w.isPatient && wasWaiting && time.Since(w.liftedAt) >= w.limit/2:
		// Another timeout may have ended a wait that the store would usually have ended first, whatever the handler says.
	case !wasWaiting || !hasOwnTimeout || isMarked:
		return nil
	}
	return w.describe(cause)
}

// hangsAgain is for a transaction without a limit that has timed out. MySQL has no watch, so only an interrupted statement
// shows a wait there. Otherwise the handler has hung, or has got its lock too late. That is excused once for each message,
// because messages that hang with a shared row could otherwise take turns at being patient for ever.
func (tx *Tx) hangsAgain(rollbackErr error) bool {
	return tx.store.protocol.alwaysLimitsWaits() && !mayBeOpen(rollbackErr) && tx.claim.lockWait.hasExcusedHang.Swap(true)
}

// describe names the lock's holder, and quotes cause if that is a lock timeout. The caller has w.mu.
func (w *lockWatch) describe(cause error) error {
	details := "a statement has waited for another transaction"
	if w.holder != 0 {
		details = fmt.Sprintf("a statement has waited for the session with pid %d", w.holder)
	}
	if sqldb.Locked(cause) {
		details += ": " + cause.Error()
	}
	return blockedError{details}
}

// explainCommit names the lock's holder if a commit has failed with a lock timeout, and returns other errors as they are.
func (w *lockWatch) explainCommit(err error) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.holder == 0 || !sqldb.Locked(err) {
		return err
	}
	return fmt.Errorf("%w: %w", w.describe(nil), err)
}
