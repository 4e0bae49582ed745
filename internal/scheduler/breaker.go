package scheduler

import (
	"cmp"
	"time"
)

// BreakerPolicy is middleware.BreakerPolicy with its defaults filled in.
type BreakerPolicy struct {
	Disabled     bool
	Threshold    int
	MaxProbeRate int
}

// BreakerState describes the circuit breaker.
type BreakerState struct {
	Open  bool
	Cause string // The last error.
	Since time.Time
}

// Breaker returns the state of the circuit breaker.
func (s *Scheduler[T]) Breaker() BreakerState {
	if !s.breaker.open {
		return BreakerState{}
	}
	return BreakerState{Open: true, Cause: s.breaker.lastError, Since: s.breaker.openedAt}
}

// ResetBreaker closes the circuit breaker.
func (s *Scheduler[T]) ResetBreaker() { s.breaker.close() }

const (
	// firstProbeRate is the number of probes in the first second after a breaker opens. The rate doubles each second.
	firstProbeRate = 4

	// After this many failures in a row, an outage is more likely than a run of bad messages.
	outageFailures = 10_000

	// breakerExpiry is how long after its last failure a breaker closes by itself. Without traffic, no success would close it.
	breakerExpiry = 10 * time.Minute

	// maxCountedCauses bounds the breaker's maps, which would keep growing if every error had a different cause.
	maxCountedCauses = 1000

	// exemptAfter is how many messages of one entity or breaker key must be held without an attempt, under an open breaker,
	// before its further messages stop delaying live ones. Only the first entity or key to get there is exempted.
	exemptAfter = 3
)

// circuitBreaker limits the rate of attempts while all messages fail for one cause. A run of bad messages and an outage
// look alike, so the breaker never stops attempts altogether. The rate bounds both the delay of healthy messages and
// the number of messages that get held.
type circuitBreaker struct {
	policy BreakerPolicy

	failures         int             // Messages held in a row.
	byCause          map[string]int  // Failures per cause, because one outage can alternate between causes.
	keys             map[string]bool // The failed messages' breaker keys. Each key's own breaker deals with its messages.
	distinctFailures int             // Like failures, but all messages of one breaker key count as one.
	cause            string
	lastError        string
	class            Class
	lastFailure      time.Time

	open      bool
	openedAt  time.Time
	nextProbe time.Time

	// A message is untried if it is held without a call of the handler, for example behind an earlier event. Such a message
	// says nothing about the outage, but adds a row to the table. So the next live message waits until nextUntried. Held
	// messages may probe meanwhile, because only their retries can close the breaker when all entities are blocked.
	nextUntried time.Time
	untried     map[string]int
	exempt      string // The entity or key whose untried messages must not delay other messages. See exemptAfter.
}

func (c Class) mayBeOutage() bool { return c == Opaque || c == Network }

func (b *circuitBreaker) recordFailure(now time.Time, failure Failure, key string) {
	if b.byCause == nil || len(b.byCause)+len(b.keys) > max(maxCountedCauses, b.policy.Threshold) {
		b.byCause, b.keys = map[string]int{}, map[string]bool{}
	}
	b.failures++
	if !b.keys[key] {
		b.distinctFailures++
	}
	b.cause, b.lastError, b.class, b.lastFailure = failure.Cause, failure.Text, failure.Class, now
	var isOutage bool
	if key == "" {
		b.byCause[failure.Cause]++
		isOutage = b.byCause[failure.Cause] >= b.policy.Threshold
	} else {
		// Count the failing keys and ignore the causes, which often name the host and so differ between keys.
		b.keys[key] = true
		isOutage = len(b.keys) >= max(2, b.policy.Threshold) || b.failures >= outageFailures
	}
	if isOutage && !b.open && !b.policy.Disabled {
		b.open, b.openedAt = true, now
		b.takeProbe(now)
	}
}

// isFailing reports whether the next message is likely to fail. The scheduler then forms no transaction groups, because
// one failing message rolls back the work of its whole group.
func (b *circuitBreaker) isFailing() bool { return b.open || b.distinctFailures > 2 }

func (b *circuitBreaker) close() {
	if b.failures > 0 {
		*b = circuitBreaker{policy: b.policy}
	}
}

func (b *circuitBreaker) expire(now time.Time) {
	if b.failures > 0 && now.Sub(b.lastFailure) > breakerExpiry {
		b.close()
	}
}

// takeProbe notes that a probe starts, and sets the time of the next one. Unlike a key's breaker, the handler's breaker
// does not wait for a probe to end: all messages wait for probes, so a probe that hangs must not block the next.
func (b *circuitBreaker) takeProbe(now time.Time) {
	b.nextProbe = now.Add(b.policy.probeInterval(b.class, b.failures, now.Sub(b.openedAt)))
}

func (p BreakerPolicy) probeInterval(class Class, failures int, openFor time.Duration) time.Duration {
	if class == Network || failures >= outageFailures {
		return time.Second
	}
	doublings := min(int(openFor/time.Second), 20)
	return time.Second / time.Duration(min(firstProbeRate<<doublings, p.MaxProbeRate))
}

// settleProbe allows the next probe at once if the finished probe told nothing about the outage, as with a duplicate.
func (b *circuitBreaker) settleProbe(now time.Time, outcome *Outcome, isLive bool) {
	reachedDependency := outcome.Status == Failed && outcome.Failure.Class.mayBeOutage()
	if reachedDependency || !b.open {
		return
	}
	if isLive && outcome.isUntried() && !b.isExempt(cmp.Or(outcome.BreakerKey, outcome.Entity)) {
		b.nextUntried = now.Add(b.policy.probeInterval(b.class, b.failures, now.Sub(b.openedAt)))
		b.lastFailure = now
	}
	b.nextProbe = time.Time{}
}

// isExempt counts an untried message of the named entity or key, and reports whether that entity or key is exempt from
// the rate limit. See exemptAfter.
func (b *circuitBreaker) isExempt(name string) bool {
	if b.exempt == "" && name != "" {
		if b.untried == nil || len(b.untried) > maxCountedCauses {
			b.untried = map[string]int{}
		}
		b.untried[name]++
		if b.untried[name] == exemptAfter {
			b.exempt, b.untried = name, nil
		}
	}
	return name != "" && name == b.exempt
}
