package plain

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/cenkalti/backoff/v5"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

const (
	// The pauses of a message that waits double from firstWait to longestWait.
	firstWait, longestWait = 100 * time.Millisecond, 2 * time.Second

	// longestDelay bounds the delay that an error can ask for, because the message's shard or entity waits too.
	longestDelay = time.Minute
)

// waitReason says why a message waits. The values are those of middleware.FailureObserver.
type waitReason string

const (
	notWaiting      waitReason = ""
	waitUnavailable waitReason = "unavailable"
	waitSetUp       waitReason = "setup"
	waitPoisonQueue waitReason = "poison_queue"
	waitFailure     waitReason = "failure"
)

// delivery is a message under a [FailureHandling], from its arrival until its ack or nack.
type delivery struct {
	*supervised
	arrived *message.Message // No later middleware sees it, so it stays as the subscriber delivered it.
	handler string
	doubts  atomic.Int32 // See [failures.isOwnTimeout].

	place     *prefetch.Place // Nil unless one of this module's subscribers has delivered the message to this handler.
	hasPermit bool
	hasQueued bool    // It has had to wait for its place.
	verdict   verdict // Of the last attempt.

	httpStatus routerbind.HTTPStatus // What the last attempt has set on its copy.

	waitsFor  waitReason
	endWaits  []func()      // The observers' ends of the present wait.
	lastPause time.Duration // Zero until the message has had to wait.
}

// run returns nil if the message may be acked. It keeps the last fifth of an ack deadline for the dead letter, because
// the subscriber ignores a later ack.
func (d *delivery) run() (outputs []*message.Message, _ error) {
	defer d.setWaiting(notWaiting)
	defer d.place.Leave()
	ctx, allowed := d.arrived.Context(), d.Subscriber.AckDeadline
	deadline, hasDeadline := delivered(d.arrived).Context().Deadline() // The plugin's copy has none.
	endsWithContext := hasDeadline && (allowed == 0 || time.Until(deadline) <= allowed)
	if endsWithContext {
		allowed = time.Until(deadline)
	}
	if allowed > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(executor.LimitGrace(ctx, allowed/10), allowed/5*4)
		defer func() {
			if len(outputs) == 0 { // Outputs may have this context, and the Router has yet to publish them.
				cancel()
			}
		}()
	}
	outputs, isDone := d.retry(ctx)
	d.httpStatus.Set(d.arrived, isDone)
	if isDone {
		return outputs, nil
	}
	if endsWithContext { // After a nack, watermill-sql would give the next delivery only the rest of this one's time.
		d.pause(d.arrived.Context(), time.Until(deadline))
	}
	prefetch.Keep(ctx)
	return nil, backoff.Permanent(interrupted(ctx)) // A leftover Retry must not start again.
}

// retry makes attempts until one succeeds, the message is poisoned, or the delivery ends.
func (d *delivery) retry(ctx context.Context) (_ []*message.Message, isDone bool) {
	if ctx.Err() != nil { // Its time has passed in the subscriber, which is no failure.
		return nil, false
	}
	for number, delay := 1, d.Backoff; d.takePlace(ctx); {
		t := &try{Context: ctx, delivery: d, number: number}
		outputs, err := t.call()
		if err == nil {
			if t.isCompleted() {
				d.place.Complete()
			}
			return outputs, true
		}
		v := t.judge(err)
		d.verdict = v
		if v.waitsFor != notWaiting {
			if !d.wait(ctx, v.waitsFor, err, v.delay) {
				return nil, false
			}
			continue
		}
		d.setWaiting(notWaiting)
		fields := t.logFailure(err)
		mayRetry := !v.isPermanent && number < d.Attempts
		if mayRetry && d.pause(ctx, max(async.Jitter(delay), v.delay)) {
			number, delay = number+1, min(3*delay, scheduler.MaxImmediateBackoff)
			continue
		}
		// A HandlerTimeout starts anew after each pause, but a wait uses up part of an ack deadline.
		hasWaited := d.lastPause > 0 || d.hasQueued || passOf(ctx) != nil && passOf(ctx).HasWaited.Load()
		wasCutShort := hasWaited && errors.Is(executor.Cause(ctx), context.DeadlineExceeded)
		if !v.isPermanent && (isEnding(ctx) || wasCutShort) {
			return nil, false
		}
		return nil, d.poison(ctx, err, fields)
	}
	return nil, false
}

// takePlace reports false if the delivery ends before a place is free.
func (d *delivery) takePlace(ctx context.Context) bool {
	isTaken, hasWaited := d.place.Take(ctx)
	d.hasQueued = d.hasQueued || hasWaited
	return isTaken
}

// poison reports whether the dead letter is stored. It keeps trying until the delivery ends.
func (d *delivery) poison(ctx context.Context, cause error, fields watermill.LogFields) (isStored bool) {
	if d.arrived.Metadata[envelope.PoisonedHandler] == d.handler {
		// A Requeuer, or a queue that is bound to both topics, returns each dead letter unrepaired.
		d.pause(ctx, longestWait)
	}
	prefetch.Keep(ctx)            // The plugin may give up on this call, and nack.
	d.setWaiting(waitPoisonQueue) // A publish can block.
	for reason := asReason(cause, false).Error(); ; reason = text.Cut(reason) {
		err := d.PoisonQueue.store(d.arrived, reason)
		if err == nil {
			break
		}
		if !d.wait(ctx, waitPoisonQueue, err, 0) {
			return false
		}
	}
	topic := d.PoisonQueue.Topic
	for _, observer := range d.Observers {
		observer.Poisoned(d.arrived.Context(), topic, cause)
	}
	d.Logger.Error("Message poisoned", text.Loggable(cause), fields.Add(watermill.LogFields{"poison_topic": topic}))
	return true
}

// wait makes one pause of at least atLeast, and reports whether the delivery goes on.
func (d *delivery) wait(ctx context.Context, reason waitReason, cause error, atLeast time.Duration) bool {
	if isEnding(ctx) {
		return false
	}
	d.setWaiting(reason)
	if d.waitLog.Allow(d.handler + string(reason)) {
		d.Logger.Error("Message waits", text.Loggable(cause), d.fields().Add(watermill.LogFields{"reason": string(reason)}))
	}
	d.lastPause = min(max(2*d.lastPause, firstWait), longestWait)
	return d.pause(ctx, max(async.Jitter(d.lastPause), atLeast))
}

// setWaiting tells the observers when a wait begins or ends. The attempts that probe an outage belong to the wait.
func (d *delivery) setWaiting(reason waitReason) {
	if reason == d.waitsFor {
		return
	}
	for _, end := range d.endWaits {
		end()
	}
	d.waitsFor, d.endWaits = reason, nil
	if reason == notWaiting {
		return
	}
	for _, observer := range d.Observers {
		d.endWaits = append(d.endWaits, observer.Waits(d.arrived.Context(), string(reason)))
	}
}

func (d *delivery) fields() watermill.LogFields {
	topic := message.SubscribeTopicFromCtx(d.arrived.Context())
	return watermill.LogFields{"handler": d.handler, "topic": topic, "message_uuid": text.ID(d.arrived.UUID)}
}

// pause waits after a failure, and reports whether the delivery goes on. If the message may step aside, other messages
// can use its place meanwhile.
func (d *delivery) pause(ctx context.Context, length time.Duration) bool {
	end := time.Now().Add(length)
	if !d.verdict.restsHandler && !d.verdict.isBadData && !d.hasPermit {
		d.hasPermit = pause(ctx, length, d.place.Permits())
	}
	if !d.verdict.restsHandler && (d.verdict.isBadData || d.hasPermit) {
		d.place.Leave()
	}
	pause(ctx, time.Until(end), nil)
	return ctx.Err() == nil && !isEnding(ctx)
}

// pause waits between two attempts at the message with ctx, whose HandlerTimeout then starts anew. It returns as soon as
// it gets a permit, the context ends, the subscriber closes, or the shard is given up.
func pause(ctx context.Context, length time.Duration, permits <-chan struct{}) (hasPermit bool) {
	prefetch.SetWaiting(ctx, true)
	defer prefetch.SetWaiting(ctx, false)
	select {
	case <-permits:
		return true
	case <-time.After(length):
	case <-ctx.Done():
	case <-prefetch.Releasing(ctx):
	case <-passOf(ctx).closing():
	}
	return false
}

// isEnding is [isBeingStopped] that also sees the plugin's shutdown, which begins before the subscriber's.
func isEnding(ctx context.Context) bool {
	return isBeingStopped(ctx) || async.IsClosed(passOf(ctx).closing())
}
