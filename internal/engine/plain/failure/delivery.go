package failure

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/cenkalti/backoff/v5"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// longestDelay bounds the delay that an error can ask for, because the message's shard or entity waits too.
const longestDelay = time.Minute

// slowDeadLetter is how long the publish of a dead letter may take before it is logged. It exceeds the default
// PublishTimeout of this module's publishers, whose own error says more.
const slowDeadLetter = time.Minute

// maxDeadLetters is how many dead letters a handler publishes at once. Watermill's AMQP publisher opens a channel for
// each call, so a burst of bad events would leave no channel for the service's other publishes.
const maxDeadLetters = 16

// delivery is a message under a [Handling], from its arrival until its ack or nack.
type delivery struct {
	*supervised
	plain.Delivery
	pacer

	httpStatus routerbind.HTTPStatus // The status that the last attempt has set on its copy of the message.

	waitsFor  waitReason
	endWaits  []func()      // These end the present wait, for the log and the observers.
	lastPause time.Duration // Zero until the message has had to wait.
}

// runWithinDeadline makes the message's attempts, and returns no error if the message may be acked. It reserves the last
// fifth of an ack deadline for publishing the dead letter, because the subscriber ignores an ack after the deadline.
func (d *delivery) runWithinDeadline() (outputs []*message.Message, _ error) {
	defer d.setWaiting(notWaiting)
	defer d.leave()
	ctx, allowed := d.Arrived.Context(), d.Subscriber.AckDeadline
	deadline, hasDeadline := ctx.Deadline()
	endsWithContext := hasDeadline && (allowed == 0 || time.Until(deadline) <= allowed)
	if endsWithContext {
		allowed = time.Until(deadline)
	}
	if allowed > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(executor.LimitGrace(ctx, allowed/10), allowed/5*4)
		defer func() {
			// Do not cancel if there are outputs: they may have this context, and the Router has yet to publish them.
			if len(outputs) == 0 {
				cancel()
			}
		}()
	}
	outputs, isDone := d.retryOrPoison(ctx)
	d.httpStatus.Set(d.Arrived, isDone)
	if isDone {
		// An earlier middleware may have retried the message after an interruption marked it as unfinished.
		d.setUnfinished(false)
		return outputs, nil
	}
	if endsWithContext {
		// Let the deadline pass. After an earlier nack, watermill-sql would give the next delivery only the remaining time.
		d.pause(d.Arrived.Context(), time.Until(deadline), beforeProbe)
	}
	prefetch.Keep(ctx)
	d.setUnfinished(true)
	return nil, backoff.Permanent(plain.Interrupted(ctx)) // Watermill's Retry, if present, must not try again.
}

// setUnfinished tells the subscriber, during a shutdown or rebalance, whether it must redeliver the message even if an
// earlier middleware acks it. The event's name includes the handler, because GoChannel can hand the context on to another.
func (d *delivery) setUnfinished(isUnfinished bool) {
	if ctx := d.Arrived.Context(); plain.IsBeingStopped(ctx) {
		prefetch.SetUnfinished(ctx, fmt.Sprint(d.Handler, " ", executor.DeliveryID(d.Arrived)), isUnfinished)
	}
}

// retryOrPoison makes attempts until one succeeds, the message is poisoned, or the delivery ends.
func (d *delivery) retryOrPoison(ctx context.Context) (_ []*message.Message, isDone bool) {
	if ctx.Err() != nil {
		// The message's time ran out while it was still in the subscriber, which does not count as a failure.
		return nil, false
	}
	counted, free := round{backoff: d.Backoff}, round{backoff: d.Backoff}
	for d.takePlace(ctx) {
		t := &plain.Try{
			Context: ctx, Delivery: &d.Delivery, Number: counted.retries + 1, HasFreeRetry: free.retries+1 < d.Attempts,
		}
		began := time.Now()
		outputs, err := d.callWithCopy(t)
		if err == nil {
			if t.IsCompleted() {
				d.place.Complete()
			}
			d.burst.noteLastFailure(d.verdict, false)
			return outputs, true
		}
		d.watcher().AttemptFailed(err)
		v := d.judge(t, err)
		d.noteFailure(ctx, v, time.Since(began))
		if v.waitsFor != notWaiting {
			if !d.wait(ctx, v.waitsFor, err, v.delay) {
				return nil, false
			}
			continue
		}
		d.setWaiting(notWaiting)
		if v.getsFreeRetry {
			if d.logMissingParent(err); !d.pause(ctx, free.next(), beforeFreeRetry) {
				return nil, false
			}
			continue
		}
		fields := d.logFailure(t, err)
		isRetryUseless := v.isPermanent || t.Number > 1 && d.burst.includes(v)
		mayRetry := !isRetryUseless && t.Number < d.Attempts
		if mayRetry && d.pause(ctx, max(counted.next(), v.delay), beforeRetry) {
			continue
		}
		if !v.isPermanent && (plain.IsBeingStopped(ctx) || d.wasCutShort(ctx)) {
			return nil, false
		}
		d.burst.noteLastFailure(v, true)
		return nil, d.poison(ctx, d.withUnknownCalls(err), fields)
	}
	return nil, false
}

// wasCutShort reports whether the message has missed its deadline after spending part of the time waiting. That can
// happen with an ack deadline, whereas a HandlerTimeout starts anew after each pause.
func (d *delivery) wasCutShort(ctx context.Context) bool {
	hasWaited := d.lastPause > 0 || d.hasQueued
	return hasWaited && errors.Is(executor.Cause(ctx), context.DeadlineExceeded)
}

// logMissingParent writes one line a minute for a handler's free retries, of which a healthy backlog can have thousands.
func (d *delivery) logMissingParent(err error) {
	if d.missingParents.Allow(d.Handler) {
		d.Logger.Error("Parent row is missing, and the message is retried", text.Loggable(err), d.Fields())
	}
}

// withUnknownCalls adds to a dead letter's error each external call whose outcome the ledger does not know, and the
// command that settles it.
func (d *delivery) withUnknownCalls(err error) error {
	const command = "held effects settle"
	for _, key := range d.UnknownCalls.Keys() {
		if says := err.Error(); !strings.Contains(says, key) || !strings.Contains(says, command) {
			err = fmt.Errorf("%w; nobody knows whether the ledger's call took place: ask the provider, and run %s %s", err, command, key)
		}
	}
	return err
}

// poison publishes the dead letter, and reports whether it is stored. It keeps trying until the delivery ends.
func (d *delivery) poison(ctx context.Context, cause error, fields watermill.LogFields) (isStored bool) {
	d.place.Leave() // No attempt follows, and the publish can block.
	if d.Arrived.Metadata[envelope.PoisonedHandler] == d.Handler {
		// This handler has poisoned the message before. Slow that loop down: a Requeuer, or a queue that is bound to both
		// topics, returns each dead letter unrepaired.
		d.pause(ctx, longestWait, beforeDeadLetter)
	}
	// An earlier middleware may abandon this call and nack. The broker must not count that nack.
	prefetch.Keep(ctx)
	d.setWaiting(waitPoisonQueue) // The publish can block, so report a wait already.
	for reason := plain.AsReason(cause, false).Error(); ; reason = text.Cut(reason) {
		err := d.storeDeadLetter(ctx, reason)
		if err == nil {
			break
		}
		if !d.wait(ctx, waitPoisonQueue, err, 0) {
			return false
		}
	}
	d.restSlot()
	d.watcher().Poisoned(cause)
	topic := d.PoisonQueue.Topic
	for _, observer := range d.Observers {
		d.callObserver(func() { observer.Poisoned(d.Arrived.Context(), topic, cause) })
	}
	d.Logger.Error("Message poisoned", text.Loggable(cause), fields.Add(watermill.LogFields{"poison_topic": topic}))
	return true
}

// storeDeadLetter makes one try at publishing the dead letter. The HandlerTimeout does not pass meanwhile, because the
// redelivery would run the handler again. So only the log line here tells of a publisher that blocks. A panic
// counts as a refusal.
func (d *delivery) storeDeadLetter(ctx context.Context, reason string) (err error) {
	defer d.Recover(&err)
	if d.takeLetterTurn(ctx) {
		defer func() { d.letterTurns <- struct{}{} }()
	} else if !executor.TimedOut(ctx) {
		// A message whose time has run out goes on without a turn, since it would miss its ack deadline and run again.
		return plain.Interrupted(ctx)
	}
	prefetch.SetWaiting(ctx, true)
	defer prefetch.SetWaiting(ctx, false)
	logged := make(chan struct{})
	slow := time.AfterFunc(slowDeadLetter, func() {
		defer close(logged)
		d.logWait(fmt.Errorf("the publish to poison queue %q has not returned after %v: check whether the broker "+
			"blocks publishers, as RabbitMQ does when it lacks memory or disk space", d.PoisonQueue.Topic, slowDeadLetter))
	})
	defer func() {
		if !slow.Stop() {
			<-logged // The log line reads fields that the next wait changes.
		}
	}()
	return d.PoisonQueue.store(d.withOrder(), reason)
}

// withOrder returns the message from which the dead letter is made.
func (d *delivery) withOrder() *message.Message {
	if d.AnyOrder || d.TakesAnyOrder() {
		return d.Arrived
	}
	origin, marked := envelope.OriginFrom(d.Arrived.Context()), envelope.Clone(d.Arrived)
	origin.NeedsOrder = true
	marked.SetContext(origin.Context(d.Arrived.Context()))
	return marked
}

// takeLetterTurn waits until the handler publishes fewer than maxDeadLetters, and reports false if ctx or the delivery
// ends first.
func (d *delivery) takeLetterTurn(ctx context.Context) bool {
	select {
	case <-d.letterTurns:
		// A free turn is taken even if the delivery is ending.
		return true
	default:
		return plain.Await[struct{}](ctx, nil, d.letterTurns)
	}
}

// callObserver only logs an observer's panic. The Router would nack the message, which would then fail and be poisoned
// again and again.
func (d *delivery) callObserver(call func()) {
	var err error
	defer func() {
		if panicked, ok := errors.AsType[executor.Panic](err); ok {
			fields := d.Fields().Add(watermill.LogFields{"stack": string(panicked.PanicStack())})
			d.Logger.Error("FailureObserver panicked", text.Loggable(err), fields)
		}
	}()
	defer d.Recover(&err)
	call()
}
