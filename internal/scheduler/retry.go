package scheduler

import (
	"maps"
	"time"
)

// RetryPolicy is middleware.RetryPolicy with its defaults filled in.
type RetryPolicy struct {
	ImmediateAttempts int
	ImmediateBackoff  time.Duration
	InitialBackoff    time.Duration
	MaxBackoff        time.Duration
	MaxAttempts       int
}

const (
	// MaxImmediateBackoff caps the delay between attempts that keep their shard waiting.
	MaxImmediateBackoff = 10 * time.Second

	// FirstOutOfTurnRetry is when an event that has come too early is first retried. Its predecessor may be committing
	// at that moment, and then does not see the held event that it should wake.
	FirstOutOfTurnRetry = 200 * time.Millisecond
)

// fail decides whether a failed task gets an immediate retry or is held.
func (s *Scheduler[T]) fail(now time.Time, task *Task[T], failure Failure, breakerKey string) {
	isLive := !task.source.Origin.isHeld()
	if failure.Class == OutOfTurn {
		s.hold(task, failure)
		return
	}
	task.Attempts++
	task.Cause = failure.Cause
	canRetryInPlace := isLive && failure.Class != Permanent && failure.RetryAfter <= 0 && !failure.TimedOut
	// A rest pauses the whole handler, so it already limits the rate and keeps the shard waiting. Such a failure
	// therefore bypasses the circuit breaker and the exhausted causes.
	rests := failure.Rest > 0
	if canRetryInPlace && (rests || !s.exhausted.contains(now, failure.Cause) && !s.breaker.open) {
		policy := s.config.Retry
		if task.Attempts < policy.ImmediateAttempts && !s.isOutOfAttempts(task) {
			s.delay(task, now.Add(s.withJitter(backoff(policy.ImmediateBackoff, MaxImmediateBackoff, 3, task.Attempts-1))))
			return
		}
		s.exhausted.add(now, failure.Cause)
	}
	// The breaker does not count held messages: they are known to fail, so they say nothing about an outage. Nor does it
	// count a task that was unavailable, whose failure may have been counted before a failed try to hold it.
	if isLive && failure.Class.mayBeOutage() && task.unavailable == 0 && !rests {
		s.breaker.recordFailure(now, failure, breakerKey)
	}
	s.hold(task, failure)
}

func (s *Scheduler[T]) hold(task *Task[T], failure Failure) {
	policy := s.config.Retry
	switch {
	case failure.Class == Permanent, failure.Class != OutOfTurn && s.isOutOfAttempts(task):
		task.RetryIn = Never
	case failure.RetryAfter > 0:
		task.RetryIn = failure.RetryAfter
	case failure.Class == OutOfTurn && !task.source.Origin.isHeld():
		task.RetryIn = min(FirstOutOfTurnRetry, policy.InitialBackoff)
	default:
		task.RetryIn = s.withJitter(backoff(policy.InitialBackoff, policy.MaxBackoff, 2, task.Retries))
	}
	task.state, task.mustHold = ready, true
	s.toHold = append(s.toHold, task)
}

func (s *Scheduler[T]) isOutOfAttempts(task *Task[T]) bool {
	return s.config.Retry.MaxAttempts > 0 && task.Attempts >= s.config.Retry.MaxAttempts
}

// backoff returns first multiplied by factor for each step, up to limit.
func backoff(first, limit time.Duration, factor, steps int) time.Duration {
	for ; steps > 0 && first < limit; steps-- {
		first *= time.Duration(factor)
	}
	return min(first, limit)
}

// withJitter returns between half and one and a half times d, so that tasks that failed together are not retried together.
func (s *Scheduler[T]) withJitter(d time.Duration) time.Duration {
	return d/2 + time.Duration(s.jitter.Int64N(max(1, int64(d))))
}

const (
	// exhaustedFor is how long errors of one cause get no immediate retries after such retries did not help. A successful
	// retry for that cause ends the period early.
	exhaustedFor = time.Minute

	// Once immediate retries have failed for maxExhausted different causes, the error text probably differs for each
	// message. Immediate retries are then skipped whatever the cause.
	maxExhausted = 10
)

// exhaustedCauses remembers the causes for which immediate retries did not help. Further messages with such a cause
// are held after one attempt, so that their backoff does not idle the shard.
type exhaustedCauses map[string]time.Time // The end of each cause's period.

func (e exhaustedCauses) add(now time.Time, cause string) { e[cause] = now.Add(exhaustedFor) }

func (e exhaustedCauses) contains(now time.Time, cause string) bool {
	maps.DeleteFunc(e, func(_ string, until time.Time) bool { return !now.Before(until) })
	_, found := e[cause]
	return found || len(e) >= maxExhausted
}

func (e exhaustedCauses) forget(cause string) { delete(e, cause) }
