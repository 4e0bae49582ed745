package core

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// surveyTimeout is how long a survey may take before another one begins. It has to do without the driver's help, because
// lib/pq ignores a context on a connection that has gone silent.
const surveyTimeout = 2 * time.Second

// surveyQuery lists the sessions that wait for a lock, with their advisory locks, which include a transaction's tag. It
// reads only pg_locks, because pg_stat_activity hides the waits of a session from a role that it has taken.
const surveyQuery = `WITH locks AS MATERIALIZED (SELECT * FROM pg_locks),
	waits AS MATERIALIZED (SELECT pid, (pg_blocking_pids(pid))[1] AS blocker, waitstart FROM locks WHERE NOT granted)
	SELECT w.pid, COALESCE(w.blocker, 0), COALESCE(date_part('epoch', clock_timestamp() - w.waitstart), 0),
		COALESCE(t.classid::bigint << 32 | t.objid::bigint, 0)
	FROM waits w LEFT JOIN locks t ON t.pid = w.pid AND t.locktype = 'advisory' AND t.objsubid = 1 AND t.granted`

// lockSurvey is one look at PostgreSQL's waits for locks, which all slow transactions of a store share.
type lockSurvey struct {
	began time.Time
	done  chan struct{} // The fields below may be read once it is closed.

	byTag    map[int64]blockedStatement
	blockers map[int]int // For each waiting session, one that it waits for. Both are process ids.
	err      error
}

// blockedStatement is a statement that waits for a lock.
type blockedStatement struct {
	pid    int
	waited time.Duration // for this holder of the lock
}

// surveyLocks returns a survey that is at most half of interval old, or else one that is under way. It returns nil if
// that fails, or is not done within interval.
func (s *Store) surveyLocks(interval time.Duration) *lockSurvey {
	last := s.lockSurvey.Load()
	if last == nil || time.Since(last.began) > surveyTimeout || async.IsClosed(last.done) && time.Since(last.began) > interval/2 {
		if next := (&lockSurvey{began: time.Now(), done: make(chan struct{})}); s.lockSurvey.CompareAndSwap(last, next) {
			s.workers.start(func() { next.run(s.db) })
		}
	}
	survey := s.lockSurvey.Load()
	select {
	case <-survey.done:
		if survey.err == nil {
			return survey
		}
	case <-time.After(interval):
	}
	return nil
}

// run skips the limiter, because the transactions that it asks about may have all slots.
func (s *lockSurvey) run(db *sqldb.Database) {
	defer close(s.done)
	ctx, cancel := context.WithTimeout(sqldb.Unlimited(context.Background()), surveyTimeout)
	defer cancel()
	s.byTag, s.blockers = map[int64]blockedStatement{}, map[int]int{}
	rows, err := db.QueryContext(ctx, surveyQuery)
	s.err = sqldb.EachRow(rows, err, func() error {
		var pid, blocker int
		var seconds float64
		var tag int64
		err := rows.Scan(&pid, &blocker, &seconds, &tag)
		s.byTag[tag], s.blockers[pid] = blockedStatement{pid, time.Duration(seconds * float64(time.Second))}, blocker
		return err
	})
}

// showsWaitOf reports whether the transaction with the tag waits for a lock. It is false for a nil survey.
func (s *lockSurvey) showsWaitOf(tag int64) bool {
	if s == nil {
		return false
	}
	_, isBlocked := s.byTag[tag]
	return isBlocked
}

// holderFor returns the session at the head of the queue in which pid waits. It is 0 if the lock is a prepared
// transaction's, or has just been released.
func (s *lockSurvey) holderFor(pid int) int {
	for range len(s.blockers) { // The bound is for a deadlock, whose queue has no head.
		if blocker, isWaiting := s.blockers[pid]; isWaiting {
			pid = blocker
		}
	}
	return pid
}
