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

	// FirstOutOfTurnRetry is when an event that has come too early is first retried. Its predecessor may be committing,
	// and then does not know of it.
	FirstOutOfTurnRetry = 200 * time.Millisecond

	// The backoff of a task while the database is unavailable.
	firstStallBackoff = 50 * time.Millisecond
	maxStallBackoff   = 5 * time.Second
)

// fail decides whether a task is retried in place or held.
func (s *Scheduler[T]) fail(now time.Time, task *Task[T], failure Failure, breakerKey string) {
	isLive := !task.source.Origin.isHeld()
	if failure.Class == OutOfTurn {
		s.hold(task, failure)
		return
	}
	task.Attempts++
	task.Cause = failure.Cause
	canRetryInPlace := isLive && failure.Class != Permanent && failure.RetryAfter <= 0 && !failure.TimedOut
	rests := failure.Rest > 0 // The rest limits the rate, and the shard waits anyway.
	if canRetryInPlace && (rests || !s.exhausted.contains(now, failure.Cause) && !s.breaker.open) {
		policy := s.config.Retry
		if task.Attempts < policy.ImmediateAttempts && !s.isOutOfAttempts(task) {
			s.delay(task, now.Add(s.withJitter(backoff(policy.ImmediateBackoff, MaxImmediateBackoff, 3, task.Attempts-1))))
			return
		}
		s.exhausted.add(now, failure.Cause)
	}
	// Held messages are known to fail, so they say nothing about an outage. A stalled task was counted before.
	if isLive && failure.Class.mayBeOutage() && task.stalls == 0 && !rests {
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

// withJitter returns between half and one and a half times d, so that what failed together is not retried together.
func (s *Scheduler[T]) withJitter(d time.Duration) time.Duration {
	return d/2 + time.Duration(s.jitter.Int64N(max(1, int64(d))))
}

const (
	// exhaustedFor is how long a cause counts as exhausted, unless a retry for it succeeds earlier.
	exhaustedFor = time.Minute

	// With this many exhausted causes, the error text probably differs for each message, and any cause counts.
	maxExhausted = 10
)

// exhaustedCauses remembers the causes for which immediate retries did not help. Further messages with such a cause
// are held after one attempt, so that their backoff does not idle the shard.
type exhaustedCauses struct {
	until map[string]time.Time
}

func (e *exhaustedCauses) add(now time.Time, cause string) {
	if e.until == nil {
		e.until = map[string]time.Time{}
	}
	e.until[cause] = now.Add(exhaustedFor)
}

func (e *exhaustedCauses) contains(now time.Time, cause string) bool {
	maps.DeleteFunc(e.until, func(_ string, until time.Time) bool { return !now.Before(until) })
	_, found := e.until[cause]
	return found || len(e.until) >= maxExhausted
}

func (e *exhaustedCauses) forget(cause string) { delete(e.until, cause) }

const (
	// stallThreshold is how many different tasks in a row must be unavailable before they share a backoff.
	stallThreshold = 3

	// maxSharedBackoff also bounds what each unavailable message costs the healthy ones behind it.
	maxSharedBackoff = time.Second
)

// stallGate is one backoff for all tasks while their attempts end as [Unavailable]. Each task also has a backoff of its
// own, but hundreds are prefetched. New tasks and retries are paced apart, so that neither starves the other: it may be
// only some messages that must wait, for a locked row for example.
type stallGate[T any] struct {
	streak   int    // Different tasks that were unavailable in a row.
	since    uint64 // Identifies the streak.
	failures int    // Attempts since the gate has engaged.

	nextNew   time.Time
	nextRetry time.Time
	waiting   []*Task[T] // Their own backoff has ended.
}

func (g *stallGate[T]) engaged() bool { return g != nil && g.streak >= stallThreshold }

func (g *stallGate[T]) backoff() time.Duration {
	return backoff(firstStallBackoff, maxSharedBackoff, 2, g.failures)
}

// gateOf returns the gate of a source, or nil if its backoff stops the whole shard anyway. Held messages have their
// own, so that they cannot slow live ones down.
func (s *Scheduler[T]) gateOf(source *Source[T]) *stallGate[T] {
	switch {
	case source.Origin.isHeld():
		return &s.heldGate
	case s.config.Concurrency > 0:
		return &s.liveGate
	}
	return nil
}

// mustAwaitGate reports whether the next task of a source must wait. A retry has waited at the gate before it got ready.
func (s *Scheduler[T]) mustAwaitGate(now time.Time, source *Source[T]) bool {
	gate := s.gateOf(source)
	return gate.engaged() && source.ready[0].stalls == 0 && !s.reached(now, gate.nextNew)
}

// passGate uses up the budget for a task that starts.
func (s *Scheduler[T]) passGate(now time.Time, task *Task[T]) {
	if gate := s.gateOf(task.source); gate.engaged() && task.stalls == 0 {
		gate.nextNew = now.Add(gate.backoff())
	}
}

// releaseStalled resumes the waiting tasks whose turn has come.
func (s *Scheduler[T]) releaseStalled(now time.Time, gate *stallGate[T]) {
	for len(gate.waiting) > 0 && (!gate.engaged() || s.reached(now, gate.nextRetry)) {
		task := gate.waiting[0]
		gate.waiting = dropFirst(gate.waiting)
		if task.state == delayed {
			gate.nextRetry = now.Add(gate.backoff())
			s.resume(task)
			s.list(task.source)
		}
	}
}

func (g *stallGate[T]) record(task *Task[T], status Status) {
	if g == nil || g.streak == 0 && status != Unavailable {
		return
	}
	switch status {
	case Unavailable:
		if g.engaged() {
			g.failures++
		}
		if task.stalls == 0 || task.stalledSince != g.since {
			task.stalledSince = g.since
			g.streak++
		}
	case Processed, Failed:
		*g = stallGate[T]{since: g.since + 1, waiting: g.waiting}
	case Deferred, Skipped, Stored, Rejected: // The handler was not asked, so another task may ask it.
		g.nextNew, g.nextRetry = time.Time{}, time.Time{}
	}
}

// suspectsPerShard is how many messages at the front of a shard are suspects after a crash. If the message to blame
// is further back, every restart gets this much closer to it.
const suspectsPerShard = 100

// maxTrackedShards bounds the memory for past assignments. Forgetting a shard only makes its front suspect again.
const maxTrackedShards = 10_000

// quarantine decides which messages may have been in flight when an instance crashed. Those are the first unprocessed
// ones of a shard that this instance has taken over, and of the held messages. An unordered subscriber can redeliver
// them at any time.
type quarantine struct {
	recentCrash bool
	noticedAt   time.Time
	cleared     map[uint64]int // Messages processed here, by shard.
}

// heldShard is the shard that held messages count as.
const heldShard = 0

// SetRecentCrash says whether an instance of the handler has crashed recently.
func (s *Scheduler[T]) SetRecentCrash(now time.Time, recent bool) {
	if recent && !s.quarantine.recentCrash {
		s.quarantine.noticedAt = now
		delete(s.quarantine.cleared, heldShard)
	}
	s.quarantine.recentCrash = recent
}

// NoteFront says when the oldest unacked message of a shard was published. If that was after the crash, nothing in the
// shard was in flight then. A time in the future proves nothing.
func (s *Scheduler[T]) NoteFront(now time.Time, source *Source[T], published time.Time) {
	if q := &s.quarantine; q.recentCrash && published.After(q.noticedAt) && !published.After(now) {
		q.cleared[source.ShardID] = suspectsPerShard
	}
}

func (q *quarantine) suspects(origin Origin, shard uint64) bool {
	return q.recentCrash && (origin == Unordered || q.cleared[shard] < suspectsPerShard)
}

func (q *quarantine) survived(origin Origin, shard uint64) {
	if origin == Unordered {
		return
	}
	if len(q.cleared) > maxTrackedShards {
		clear(q.cleared)
	}
	q.cleared[shard]++
}
