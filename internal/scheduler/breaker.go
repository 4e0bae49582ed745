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
	// firstProbeRate is the number of probes in the first second. It doubles each second.
	firstProbeRate = 4

	// After this many failures in a row, an outage is more likely than a run of bad messages.
	outageFailures = 10_000

	// A breaker that has seen no failure for this long has had no traffic to close it.
	breakerExpiry = 10 * time.Minute

	// maxCountedCauses bounds the memory for errors that all differ.
	maxCountedCauses = 1000

	// The first entity or key with this many untried messages under an open breaker is no longer paced.
	exemptAfter = 3
)

// circuitBreaker limits the rate of attempts while all messages fail for one cause. A run of bad messages and an
// outage look alike, so it never stops: the rate bounds both the delay of healthy messages and the number held.
type circuitBreaker struct {
	policy BreakerPolicy

	failures         int             // Messages held in a row.
	byCause          map[string]int  // The same for each cause, because those of one outage can alternate.
	keys             map[string]bool // The breaker keys among them. Each key's own breaker deals with its messages.
	distinctFailures int             // Messages held in a row, of which those of one breaker key count once.
	cause            string
	lastError        string
	class            Class
	lastFailure      time.Time

	open      bool
	openedAt  time.Time
	nextProbe time.Time

	// A message is untried if it is held without a call, for example behind an earlier event. That says nothing about the
	// outage, but takes a row. So it delays the next live message, and leaves its probe to the held messages: only their
	// retries can close the breaker when all entities are blocked.
	nextUntried time.Time
	untried     map[string]int
	exempt      string // One blocked entity or key must not delay the others.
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
	} else { // Causes are not compared, because they often name the host.
		b.keys[key] = true
		isOutage = len(b.keys) >= max(2, b.policy.Threshold) || b.failures >= outageFailures
	}
	if isOutage && !b.open && !b.policy.Disabled {
		b.open, b.openedAt = true, now
		b.takeProbe(now)
	}
}

// isFailing reports whether the next message is likely to fail, and would only roll back a group.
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

// takeProbe uses up the budget for one attempt. Unlike those of a key, the handler's probes are paced by time alone:
// all messages wait for them, so one that hangs must block no other.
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

// settleProbe gives back the budget of a probe that told nothing about the cause, such as a duplicate.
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

// isExempt counts an untried message of an entity or key, and reports whether that is the one that is not paced.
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
