package plain

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/cenkalti/backoff/v5"
	"github.com/sony/gobreaker"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// permanentError is a failure that a retry cannot fix.
type permanentError struct {
	error
	reason heldstore.Reason
}

func (e *permanentError) Unwrap() error   { return e.error }
func (e *permanentError) Permanent() bool { return true }

// blamelessError says nothing about its message: any other message would have got it too.
type blamelessError struct {
	error
	needsPause bool // It is a refusal that has not passed [Common.pace] yet.
}

func (e *blamelessError) Unwrap() error { return e.error }

// errorOf returns a failure as the Router's middlewares get it. An ordinary error stays as the handler returned it.
func errorOf(failure *executor.Failure) error {
	if executor.Wraps[*permanentError](failure.Err) || failure.Reason.Retried() {
		return failure.Err
	}
	return &permanentError{error: failure.Err, reason: failure.Reason}
}

func interrupted(ctx context.Context) error {
	cause := cmp.Or(ctx.Err(), context.Canceled)
	return &blamelessError{error: fmt.Errorf("middleware: the message was interrupted: %w", cause)}
}

// blame decides by the state of the message's context whether the error of a handler that has run is the message's
// fault, and marks the error where [IsPoison] could not tell.
func blame(ctx context.Context, err error) error {
	switch {
	case executor.Wraps[*blamelessError](err), executor.Wraps[*executor.OwnError](err):
		return err
	case isBeingStopped(ctx):
		return &blamelessError{error: err}
	case isContextError(err):
		return &executor.OwnError{Err: err}
	}
	return err
}

// isBeingStopped reports whether a shutdown, a rebalance or a lost broker connection is taking the message away.
func isBeingStopped(ctx context.Context) bool {
	return ctx.Err() != nil && !executor.TimedOut(ctx) || prefetch.IsReleasing(ctx)
}

// IsPermanent is middleware.IsPermanent.
func IsPermanent(err error) bool { return executor.IsMarkedPermanent(err) }

// IsPoison is middleware.IsPoison. An error without a mark is a handler's ordinary error or an earlier middleware's.
func IsPoison(err error) bool {
	switch {
	case err == nil, executor.Wraps[*blamelessError](err):
		return false
	case executor.Wraps[*executor.OwnError](err), IsPermanent(err):
		return true
	}
	isBreakerOpen := errors.Is(err, gobreaker.ErrOpenState) || errors.Is(err, gobreaker.ErrTooManyRequests)
	return !isBreakerOpen && !isContextError(err) && !errors.Is(err, core.ErrUnavailable)
}

// isContextError reports whether err is what Watermill's Retry returns when the message's context has ended. Retry
// drops the last attempt's error then, which may have been that of an outage.
func isContextError(err error) bool {
	isDeadline := err == context.DeadlineExceeded //nolint:errorlint // A wrapped one is an earlier middleware's own timeout.
	return isDeadline || errors.Is(err, context.Canceled) || errors.Is(err, prefetch.ErrTimeout)
}

const (
	// maxFailedDeliveries is how many deliveries of a message may fail before its error is hurried past Retry.
	maxFailedDeliveries = 3

	// maxFailures bounds the failed messages that are remembered.
	maxFailures = 1024

	warnLoop = "a message with a permanent error is redelivered for ever: add Watermill's PoisonQueueWithFilter with " +
		"middleware.IsPoison before the middleware, or let the broker dead-letter nacked messages"
	warnForwarder = "the handler refuses an envelope of Watermill's Forwarder. A Forwarder is recognized only if no other " +
		"middleware runs between this one and its handler: pass its HandlerName to middleware.ExceptHandlers"
)

// failures returns the errors of one handler to the earlier middlewares, and notices a failed message that comes back.
type failures struct {
	warn func(warning string)

	mu     sync.Mutex
	recent map[uint64]failedMessage
}

type failedMessage struct {
	deliveries int             // Those in which it has failed by itself.
	nacked     <-chan struct{} // Of the last of them.
}

// report prepares a failed message for Retry and PoisonQueue, and returns the error that they should get.
//
// Retry returns only its last error, and none of the attempts' errors once its context has ended. So report stops it
// in two cases. The first is a cancelled context, whose cause would replace err. The second is a message that keeps
// failing and coming back: an open circuit breaker or a deadline may have hidden each failure from the PoisonQueue.
func (f *failures) report(msg *message.Message, err error) error {
	stopsRetry := errors.Is(msg.Context().Err(), context.Canceled) || async.IsClosed(msg.Acked()) // An ack cancels it soon.
	if IsPoison(err) {
		deliveries := f.count(msg)
		stopsRetry = stopsRetry || deliveries == maxFailedDeliveries
		if IsPermanent(err) && routerbind.IsEnvelope(msg) {
			f.warn(warnForwarder)
		}
		if IsPermanent(err) && deliveries > 1 { // A first nack may lead to a dead letter queue.
			f.warn(warnLoop)
		}
	}
	endAttempt(msg, err)
	if stopsRetry {
		return backoff.Permanent(err) // Retry removes this wrapper.
	}
	return err
}

// count returns in how many deliveries in a row the message has failed. After maxFailedDeliveries it starts again, so
// that a service without a poison queue keeps the backoff of its Retry.
func (f *failures) count(msg *message.Message) (deliveries int) {
	id := executor.DeliveryID(msg)
	f.mu.Lock()
	defer f.mu.Unlock()
	last := f.recent[id]
	switch {
	case last.nacked == msg.Nacked():
		return last.deliveries
	case async.IsClosed(last.nacked):
		deliveries = last.deliveries % maxFailedDeliveries
	case f.recent == nil, len(f.recent) >= maxFailures:
		f.recent = map[uint64]failedMessage{}
	}
	f.recent[id] = failedMessage{deliveries: deliveries + 1, nacked: msg.Nacked()}
	return deliveries + 1
}

// Watermill's Timeout cancels its context when the attempt returns, and leaves that context on the message. The
// publishers of watermill-amqp, watermill-sql and Redis Streams refuse such a message, so PoisonQueue could never
// publish it. endAttempt therefore detaches a poison message from its deadline. Since the message may be retried
// instead, beginAttempt attaches it again.

type lastAttemptKey struct{ msg *message.Message }

// betweenAttempts is the context of a message whose attempt has failed.
type betweenAttempts struct {
	context.Context //nolint:containedctx // It is a context.

	key     lastAttemptKey
	attempt context.Context //nolint:containedctx // The next attempt continues in it.
	err     error

	// isFollowed says that another context follows this one's cancellation. A user's own retry may cut that link.
	isFollowed atomic.Bool
}

func (c *betweenAttempts) Done() <-chan struct{} {
	c.isFollowed.Store(true)
	return c.Context.Done()
}

func (c *betweenAttempts) Value(key any) any {
	if key == c.key {
		return c
	}
	return c.Context.Value(key)
}

func endAttempt(msg *message.Message, err error) {
	ctx := msg.Context()
	if _, hasDeadline := ctx.Deadline(); !hasDeadline && ctx.Err() == nil && !async.IsClosed(msg.Acked()) {
		return
	}
	between := &betweenAttempts{Context: ctx, key: lastAttemptKey{msg}, attempt: ctx, err: err}
	if IsPoison(err) {
		between.Context = context.WithoutCancel(ctx)
	}
	msg.SetContext(between)
}

// beginAttempt returns the previous failure if the message is retried after its context has ended, and otherwise nil.
func beginAttempt(msg *message.Message) error {
	last, isRetry := msg.Context().Value(lastAttemptKey{msg}).(*betweenAttempts)
	if !isRetry {
		return nil
	}
	if msg.Context().Done(); !last.isFollowed.Load() {
		return nil
	}
	if last.attempt.Err() != nil && msg.Context() == last { // A user's own retry may wait for the context to end.
		msg.SetContext(&betweenAttempts{Context: last.attempt, key: last.key, attempt: last.attempt, err: last.err})
		return blame(last.attempt, last.err)
	}
	if last.attempt.Err() != nil {
		endAttempt(msg, last.err)
		return fmt.Errorf("middleware: a Retry before a Timeout needs ResetContextOnRetry; "+
			"the attempt before failed: %w", last.err)
	}
	msg.SetContext(&reattached{Context: last.attempt, values: msg.Context()})
	return nil
}

// reattached has the deadline and cancellation of the last attempt, and the values that middlewares have added since.
type reattached struct {
	context.Context                 //nolint:containedctx // It is a context.
	values          context.Context //nolint:containedctx // As above.
}

func (c *reattached) Value(key any) any {
	if _, isLastAttempt := key.(lastAttemptKey); isLastAttempt {
		return nil
	}
	if value := c.values.Value(key); value != nil {
		return value
	}
	return c.Context.Value(key) // context.Cause finds the cancellation in this way.
}
