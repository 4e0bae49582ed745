package foreign

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/cenkalti/backoff/v5"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Filter is middleware.IsPoison. An open circuit breaker fails a message before any of this module's middlewares sees
// it, so the poison queue's filter is the only place that can tell the subscribers that such a nack is nobody's fault. A
// timeout is excused only if the database is down, because a message can cause one in every delivery.
func Filter(err error) (isPoison bool) {
	// The library's own middlewares have marked a conflict in the message's transaction, so this one is an earlier middleware's.
	isConflict := executor.IsPassingConflict(err) && !errs.Wraps[*executor.OwnError](err)
	isPoison = plain.IsPoison(err) && !isConflict
	switch {
	case err == nil, isPoison, plain.IsBlameless(err):
	case plain.IsTimeout(err):
		prefetch.ExcuseAllIfDown()
	default:
		prefetch.ExcuseAll()
	}
	return isPoison
}

const (
	// MaxFailedDeliveries is how many deliveries of a message may fail before [Failures.Report] stops Watermill's Retry,
	// so that the error reaches the PoisonQueue.
	MaxFailedDeliveries = 3

	// maxFailures bounds the failed messages that are remembered.
	maxFailures = 1024

	// ProblemDeduplicator is the warning about Watermill's Deduplicator, and its refusal.
	ProblemDeduplicator = "Watermill's Deduplicator drops the retry of a message that has failed, which loses that message: " +
		"remove it, and deduplicate with middleware.NewDeduplication"

	warnLoop = "a message with a permanent error is redelivered for ever: add middleware.NewFailureHandling " +
		"as the first middleware, or let the broker dead-letter nacked messages"
	warnForwarder = "this handler seems to be Watermill's Forwarder, and this library's middleware refuses its envelopes: " +
		"pass the HandlerName of its forwarder.Config to middleware.ExceptHandlers, since a Forwarder behind another " +
		"middleware cannot be recognized"
)

// Failures prepares one handler's errors for the earlier middlewares, and notices when a failed message is redelivered.
type Failures struct {
	Warn         func(warning string)
	callersCheck sync.Once
	keepsFailed  atomic.Bool // Watermill's Deduplicator would get the errors, and drop the redelivery.

	mu     sync.Mutex
	recent map[uint64]FailedMessage
}

// FailedMessage is what [Failures] remembers of a message.
type FailedMessage struct {
	Attempts   int             // The failed attempts in this process, for the log.
	Deliveries int             // The deliveries in which the message has failed through its own fault.
	nacked     <-chan struct{} // The Nacked channel of the last such delivery.
}

// CheckCallers looks once for unsafe earlier middlewares on the stack.
//
// Watermill's Deduplicator would drop the redelivery of a refused message too, so no refusal may pass through it.
// Failure handling before it refuses the attempts instead. Otherwise healthy messages go on, and [Failures.Report]
// keeps a failed one waiting. Only the warning remains if a middleware in between retries or poisons, because an error
// then need not end the delivery.
func (f *Failures) CheckCallers(ctx context.Context) {
	f.callersCheck.Do(func() {
		callers, t := Callers(), plain.TryOf(ctx)
		if t != nil {
			t.Chain.WarnOfLeftovers(t.Handler, callers)
		}
		switch position := slices.Index(callers, "Deduplicator"); {
		case position < 0:
		case t == nil:
			f.Warn(ProblemDeduplicator)
			f.keepsFailed.Store(position == 0)
		case !t.Chain.IsAfterDeduplicator:
			t.Chain.DropsRetries.Store(true)
		}
	})
}

// Report prepares a failed message for Retry and PoisonQueue, and returns the error that they should get.
//
// Retry returns only its last error, and none of the attempts' errors once its context has ended. So Report stops it
// in three cases. The first is a cancelled context, whose cause would replace err. The second is a message that keeps
// failing and coming back: an open circuit breaker or a deadline may have hidden each failure from the PoisonQueue. The
// third is an uncertain effect, whose retry could be acked as a duplicate.
func (f *Failures) Report(msg *message.Message, err error) error {
	if f.keepsFailed.Load() && !plain.IsAcked(msg) {
		plain.Await[struct{}](msg.Context(), nil, nil)
	}
	stopsRetry := errors.Is(msg.Context().Err(), context.Canceled) || plain.IsAcked(msg) // An ack soon cancels the context.
	if err = text.Redacted(err); plain.IsPoison(err) {
		deliveries := f.Count(msg, 0).Deliveries
		prefetch.SetProvisional(msg.Context(), deliveries < MaxFailedDeliveries)
		err = plain.AsReason(err, deliveries > 1)
		stopsRetry = stopsRetry || deliveries == MaxFailedDeliveries || plain.MayHaveTakenEffect(err)
		if plain.IsPermanent(err) && routerbind.IsEnvelope(msg) {
			f.Warn(warnForwarder)
		}
		// Warn only after a redelivery, because the first nack may send the message to the broker's dead letter queue.
		if plain.IsPermanent(err) && deliveries > 1 && plain.TryOf(msg.Context()) == nil {
			f.Warn(warnLoop)
		}
	}
	EndAttempt(msg, err)
	if stopsRetry {
		return backoff.Permanent(err) // Retry removes this wrapper.
	}
	return err
}

// Count notes that a delivery has failed, and adds to its message's attempts. After MaxFailedDeliveries in a row the
// deliveries start again at 1, so that a service without a poison queue keeps the backoff of its Retry.
func (f *Failures) Count(msg *message.Message, attempts int) FailedMessage {
	if t := plain.TryOf(msg.Context()); t != nil {
		msg = t.Arrived // The attempt has only a copy of the subscriber's message.
	}
	id := executor.DeliveryID(msg)
	f.mu.Lock()
	defer f.mu.Unlock()
	failed, isKnown := f.recent[id]
	switch {
	case isKnown && failed.nacked == msg.Nacked():
		// It is the same delivery. The channels alone would not tell, because that of a message literal is nil.
	case async.IsClosed(failed.nacked):
		failed.Deliveries = failed.Deliveries%MaxFailedDeliveries + 1
	default:
		failed = FailedMessage{Deliveries: 1}
		if f.recent == nil || len(f.recent) >= maxFailures {
			f.recent = map[uint64]FailedMessage{}
		}
	}
	failed.nacked, failed.Attempts = msg.Nacked(), failed.Attempts+attempts
	f.recent[id] = failed
	return failed
}
