package scheduler

import (
	"maps"
	"time"
)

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
