package middleware

import (
	"cmp"
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/consumer"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// RetryPolicy says how failed messages are retried. A zero field has its default. Each backoff has ±50% jitter.
type RetryPolicy struct {
	// ImmediateAttempts is how often a message runs before it is held. Its shard waits meanwhile, or with
	// [Concurrency] its partition key. The default is 3, and 1 holds it at once.
	//
	// Once an error has used up one message's immediate attempts, other messages with that error are held after one
	// attempt. That lasts for a minute, or until a retry for that error succeeds.
	ImmediateAttempts int

	// ImmediateBackoff is the delay before the second attempt, 100 ms by default. It triples, up to 10 s.
	ImmediateBackoff time.Duration

	// InitialBackoff is the delay before the first retry of a held message, 1 s by default. It doubles up to
	// MaxBackoff, 10 minutes by default.
	InitialBackoff time.Duration
	MaxBackoff     time.Duration

	// MaxAttempts is the number of attempts, immediate ones included, after which a message stays held until an
	// operator retries it. By default there is no limit.
	MaxAttempts int
}

// longestBackoff keeps due times within the range of every database.
const longestBackoff = 365 * 24 * time.Hour

func (p RetryPolicy) withDefaults() RetryPolicy {
	p.ImmediateAttempts = cmp.Or(p.ImmediateAttempts, 3)
	p.ImmediateBackoff = cmp.Or(p.ImmediateBackoff, 100*time.Millisecond)
	p.MaxBackoff = cmp.Or(p.MaxBackoff, max(10*time.Minute, p.InitialBackoff))
	p.InitialBackoff = cmp.Or(p.InitialBackoff, min(time.Second, p.MaxBackoff))
	return p
}

// Retry sets how failed messages are retried. Waiting for the database or for another event uses up no attempt.
func Retry(policy RetryPolicy) Option {
	return func(c *config) {
		p := policy.withDefaults()
		c.check(p.ImmediateAttempts > 0, "Retry: ImmediateAttempts is %d, must not be negative", p.ImmediateAttempts)
		c.check(p.MaxAttempts >= 0, "Retry: MaxAttempts is %d, must be positive, or 0 for no limit", p.MaxAttempts)
		c.check(p.ImmediateBackoff > 0 && p.ImmediateBackoff <= scheduler.MaxImmediateBackoff,
			"Retry: ImmediateBackoff is %v, must be 0 to %v; use InitialBackoff for longer delays",
			p.ImmediateBackoff, scheduler.MaxImmediateBackoff)
		c.check(p.MaxBackoff > 0 && p.MaxBackoff <= longestBackoff,
			"Retry: MaxBackoff is %v, must be 0 to %v", p.MaxBackoff, longestBackoff)
		c.check(p.InitialBackoff > 0 && p.InitialBackoff <= p.MaxBackoff,
			"Retry: InitialBackoff is %v, must be 0 to MaxBackoff (%v)", p.InitialBackoff, p.MaxBackoff)
		c.retry = policy
	}
}

// RetryAfter marks err with the delay before the next attempt, as the Retry-After header of a 429 response gives it.
// The message is held at once and retried after d, a year at most. The attempt counts towards
// [RetryPolicy.MaxAttempts]. If d is not positive the usual backoff applies. RetryAfter(nil, d) is nil.
func RetryAfter(err error, d time.Duration) error {
	if err == nil {
		return nil
	}
	return &executor.RetryAfterError{Err: err, Delay: min(d, longestBackoff)}
}

// Attempt returns the number of the current attempt at the message that ctx belongs to, starting at 1. It returns 0
// outside a protected handler and its middlewares.
//
// The count is stored when the message is held, and starts again if the broker redelivers it before that. A run that
// is repeated because of a deadlock or the rollback of a group has the same number.
func Attempt(ctx context.Context) int { return consumer.Attempt(ctx) }

// BreakerPolicy configures the circuit breaker that each handler has on each instance. A zero field has its default.
//
// The breaker opens when messages in a row are held for the same error. That can be an outage or a run of bad
// messages, so it limits the rate instead of stopping: 4 messages in the first second, doubling up to MaxProbeRate.
// For network errors, and after 10,000 failures, the rate is one a second. Retries of messages held for that error share
// the budget. A success closes the breaker, and so can an operator.
//
// Data errors never open it: SQLSTATE classes 22 and 23, JSON decoding errors, and [Permanent].
type BreakerPolicy struct {
	// Disabled holds failing messages as fast as they arrive.
	Disabled bool

	// Threshold is the number of messages with one error, and no success between them, that opens the breaker.
	// It is 10 by default.
	Threshold int

	// MaxProbeRate is the highest number of attempts a second while it is open, 50 by default.
	MaxProbeRate int
}

func (p BreakerPolicy) withDefaults() BreakerPolicy {
	p.Threshold, p.MaxProbeRate = cmp.Or(p.Threshold, 10), cmp.Or(p.MaxProbeRate, 50)
	return p
}

// CircuitBreaker changes or disables the circuit breaker.
func CircuitBreaker(policy BreakerPolicy) Option {
	return func(c *config) {
		const negative = "CircuitBreaker: %s is %d, must not be negative; set Disabled to turn the breaker off"
		c.check(policy.Threshold >= 0, negative, "Threshold", policy.Threshold)
		c.check(policy.MaxProbeRate >= 0, negative, "MaxProbeRate", policy.MaxProbeRate)
		c.breaker = policy
	}
}
