package scheduler

import (
	"cmp"
	"maps"
	"slices"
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

	// The first entity or key with this many untried messages under an open breaker is no longer paced.
	exemptAfter = 3
)

// circuitBreaker limits the rate of attempts while all messages fail for one cause. A run of bad messages and an
// outage look alike, so it never stops: the rate bounds both the delay of healthy messages and the number held.
type circuitBreaker struct {
	policy BreakerPolicy

	failures    int             // Messages held in a row.
	byCause     map[string]int  // The same for each cause, because those of one outage can alternate.
	keys        map[string]bool // The breaker keys among them. Each key's own breaker deals with its messages.
	suspicious  int             // Like failures, but each key counts once.
	cause       string
	class       Class
	lastFailure time.Time

	open      bool
	openedAt  time.Time
	nextProbe time.Time

	// A message that is held untried, as behind an earlier event, says nothing about the outage but still takes a row.
	// It delays the next live message, and leaves its probe to the held ones, which alone can close the breaker if all
	// entities are blocked.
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
		b.suspicious++
	}
	b.cause, b.class, b.lastFailure = failure.Cause, failure.Class, now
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
func (b *circuitBreaker) isFailing() bool { return b.open || b.suspicious > 2 }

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

// takeProbe uses up the budget for one attempt. Probes are paced by time alone, so one that hangs blocks no other.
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

// settleProbe returns the budget of a probe that told nothing about the cause, such as a duplicate.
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

const (
	// MaxBreakerKeys bounds the keys that are tracked. Only keys whose last attempt has failed are.
	MaxBreakerKeys = 10_000

	// A live probe keeps its shard waiting, so it is for keys that retries have not probed for liveProbeInterval.
	// That is so on all instances but the one that retries held messages.
	liveProbeInterval = 10 * time.Second

	// After a failed live probe, no key gets one for this many times as long as it took.
	liveProbeSpacing = 10

	// Each refusal adds refusalSpacing to the backoff of the key's messages, so that postponing a large backlog again
	// and again does not take the database from healthy traffic.
	refusalSpacing = 5 * time.Millisecond
)

// KeyBreakers has a circuit breaker for each failing key, such as a tenant. Unlike the handler's breaker it delays
// nothing: a message that gets no probe is held without an attempt. It is not safe for concurrent use.
type KeyBreakers struct {
	policy BreakerPolicy
	retry  RetryPolicy

	keys          map[string]*keyBreaker
	nextLiveProbe time.Time
	nextEviction  time.Time
}

type keyBreaker struct {
	failures    int // Different messages in a row.
	refusals    int
	last        Failure
	lastFailure time.Time
	openedAt    time.Time // Zero while it is closed.
	lastProbe   time.Time
}

// NewKeyBreakers returns breakers that are all closed.
func NewKeyBreakers(config Config) *KeyBreakers {
	return &KeyBreakers{policy: config.Breaker, retry: config.Retry, keys: map[string]*keyBreaker{}}
}

// Refusal says why a message gets no attempt.
type Refusal struct {
	// Last is the key's last failure.
	Last Failure

	// RetryIn is as long as the breaker has been open, or longer for a large backlog, within the limits of the retry
	// policy. So all messages of a key share one exponential backoff, and a new one does not start from the beginning.
	RetryIn time.Duration
}

// IsOpen reports whether the breaker of key is open.
func (k *KeyBreakers) IsOpen(now time.Time, key string) bool {
	b := k.keys[key]
	return b != nil && !b.openedAt.IsZero() && !b.expired(now)
}

// OpenKey describes the open breaker of a key.
type OpenKey struct {
	Key   string
	Cause string // Of its last failure.
	Since time.Time

	// NextProbe is the earliest time of the next attempt. It may have passed, if no message of the key has been due.
	NextProbe time.Time
}

// Open returns the open breakers, the oldest first.
func (k *KeyBreakers) Open(now time.Time) []OpenKey {
	var open []OpenKey
	for key, b := range k.keys {
		if k.IsOpen(now, key) {
			open = append(open, OpenKey{Key: key, Cause: b.last.Cause, Since: b.openedAt, NextProbe: b.lastProbe})
		}
	}
	slices.SortFunc(open, func(a, b OpenKey) int { return cmp.Or(a.Since.Compare(b.Since), cmp.Compare(a.Key, b.Key)) })
	return open
}

func (b *keyBreaker) expired(now time.Time) bool { return now.Sub(b.lastFailure) > breakerExpiry }

// Probe asks for an attempt at a message of a key that [KeyBreakers.IsOpen]. It returns nil if that is granted.
func (k *KeyBreakers) Probe(now time.Time, key string, isHeld bool) *Refusal {
	b := k.keys[key]
	openFor := now.Sub(b.openedAt)
	interval := liveProbeInterval
	if isHeld {
		interval = k.policy.probeInterval(b.last.Class, b.failures, openFor)
	}
	if now.Sub(b.lastProbe) < interval || !isHeld && now.Before(k.nextLiveProbe) {
		b.refusals++
		retryIn := max(k.retry.InitialBackoff, openFor, time.Duration(b.refusals)*refusalSpacing)
		return &Refusal{Last: b.last, RetryIn: min(retryIn, k.retry.MaxBackoff)}
	}
	b.lastProbe = now
	if !isHeld {
		k.nextLiveProbe = now.Add(time.Second) // Until its duration is known.
	}
	return nil
}

// LiveProbeFailed records how long a probe has kept its shard waiting in vain.
func (k *KeyBreakers) LiveProbeFailed(now time.Time, took time.Duration) {
	k.nextLiveProbe = now.Add(liveProbeSpacing * took)
}

// Succeeded closes the breaker of key, and reports whether it was open.
func (k *KeyBreakers) Succeeded(key string) (wasOpen bool) {
	b := k.keys[key]
	if b == nil {
		return false
	}
	delete(k.keys, key)
	return !b.openedAt.IsZero()
}

// Failed records a failed attempt, and reports whether it has opened the breaker of key. Only a message's first attempt
// counts towards the threshold, so that one bad message cannot open it.
func (k *KeyBreakers) Failed(now time.Time, key string, failure Failure, isFirstAttempt bool) (opened bool) {
	if !failure.Class.mayBeOutage() {
		return false
	}
	b := k.keys[key]
	if b == nil || b.expired(now) {
		if !isFirstAttempt || b == nil && !k.makeRoom(now) {
			return false
		}
		b = &keyBreaker{}
		k.keys[key] = b
	}
	b.last, b.lastFailure = failure, now
	if isFirstAttempt {
		b.failures++
	}
	if !b.openedAt.IsZero() || b.failures < k.policy.Threshold {
		return false
	}
	b.openedAt, b.lastProbe = now, now
	return true
}

// makeRoom reports whether another key can be tracked. Open breakers are kept until they expire.
func (k *KeyBreakers) makeRoom(now time.Time) bool {
	if len(k.keys) >= MaxBreakerKeys && !now.Before(k.nextEviction) {
		k.nextEviction = now.Add(time.Second)
		maps.DeleteFunc(k.keys, func(_ string, b *keyBreaker) bool { return b.openedAt.IsZero() || b.expired(now) })
	}
	return len(k.keys) < MaxBreakerKeys
}

// Reset closes all breakers.
func (k *KeyBreakers) Reset() { clear(k.keys) }
