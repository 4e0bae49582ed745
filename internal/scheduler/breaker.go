package scheduler

import "time"

// BreakerPolicy is middleware.BreakerPolicy with its defaults filled in.
type BreakerPolicy struct {
	Disabled     bool
	Threshold    int
	MaxProbeRate int
}

// BreakerState describes the circuit breaker.
type BreakerState struct {
	Open  bool
	Cause string
	Since time.Time
}

// Breaker returns the state of the circuit breaker.
func (s *Scheduler[T]) Breaker() BreakerState {
	if !s.breaker.open {
		return BreakerState{}
	}
	return BreakerState{Open: true, Cause: s.breaker.cause, Since: s.breaker.openedAt}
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
)

// circuitBreaker limits the rate of attempts while all messages fail for one cause. A run of bad messages and an
// outage look alike, so it never stops: the rate bounds both the delay of healthy messages and the number held.
type circuitBreaker struct {
	policy BreakerPolicy

	failures    int            // Messages held in a row.
	byCause     map[string]int // The same for each cause, because those of one outage can alternate.
	cause       string
	class       Class
	lastFailure time.Time

	open      bool
	openedAt  time.Time
	nextProbe time.Time
}

func (c Class) mayBeOutage() bool { return c == Opaque || c == Network }

func (b *circuitBreaker) recordFailure(now time.Time, failure Failure) {
	if b.byCause == nil || len(b.byCause) > maxCountedCauses {
		b.byCause = map[string]int{}
	}
	b.byCause[failure.Cause]++
	b.failures++
	b.cause, b.class, b.lastFailure = failure.Cause, failure.Class, now
	if !b.open && !b.policy.Disabled && b.byCause[failure.Cause] >= b.policy.Threshold {
		b.open, b.openedAt = true, now
		b.takeProbe(now)
	}
}

// isFailing reports whether the next message is likely to fail, and would only roll back a group.
func (b *circuitBreaker) isFailing() bool { return b.open || b.failures > 2 }

func (b *circuitBreaker) close() { b.open, b.failures, b.byCause = false, 0, nil }

func (b *circuitBreaker) expire(now time.Time) {
	if b.failures > 0 && now.Sub(b.lastFailure) > breakerExpiry {
		b.close()
	}
}

// takeProbe uses up the budget for one attempt. Probes are paced by time alone, so one that hangs blocks no other.
func (b *circuitBreaker) takeProbe(now time.Time) {
	rate := 1
	if b.class != Network && b.failures < outageFailures {
		doublings := min(int(now.Sub(b.openedAt)/time.Second), 20)
		rate = min(firstProbeRate<<doublings, b.policy.MaxProbeRate)
	}
	b.nextProbe = now.Add(time.Second / time.Duration(rate))
}

// refundProbe returns the budget of a probe that told nothing about the cause, such as a duplicate.
func (b *circuitBreaker) refundProbe() { b.nextProbe = time.Time{} }
