package failure

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/sony/gobreaker"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain/foreign"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

var errNacked = errors.New("middleware: the handler or a middleware has nacked the message")

// callWithCopy gives the later middlewares a copy of the message, which they may change, ack or nack.
func (d *delivery) callWithCopy(t *plain.Try) (outputs []*message.Message, err error) {
	defer t.Ended.Store(true)
	defer d.Recover(&err)
	if d.chain.DropsRetries.Load() {
		d.Warn(t.Handler, foreign.ProblemDeduplicator)
		return nil, d.Refuse(foreign.ProblemDeduplicator)
	}
	msg := envelope.Clone(t.Arrived)
	msg.SetContext(t)
	if outputs, err = envelope.CallHandler(d.next, msg); err == nil && async.IsClosed(msg.Nacked()) {
		err = errNacked
	}
	if err == nil {
		d.logIfSwallowed(t, msg)
	}
	if err != nil && executor.TimedOut(t) && !errors.Is(err, context.Cause(t)) {
		// Add the timeout as the cause, because err may only say "context canceled".
		err = fmt.Errorf("middleware: the message was not done in time: %w: %w", context.Cause(t), err)
	}
	if message.SubscriberNameFromCtx(t) == routerbind.HTTPSubscriber {
		d.httpStatus = routerbind.HTTPStatusOf(msg)
	}
	return outputs, err
}

// logFailure logs the failure unless a later middleware has, and returns the fields of that line.
func (d *delivery) logFailure(t *plain.Try, err error) watermill.LogFields {
	if fields := t.Logged.Load(); fields != nil {
		return *fields
	}
	line, fields := "Message failed", t.Fields().Add(watermill.LogFields{"attempt": t.Number})
	if panicked, ok := errors.AsType[executor.Panic](err); ok {
		line, fields["stack"] = "Handler panicked", string(panicked.PanicStack())
	}
	d.Logger.Error(line, text.Loggable(err), fields)
	return fields
}

// logIfSwallowed is called after an attempt that has returned no error. It logs if a middleware has swallowed an error
// for which the message should have waited, because that message would vanish without a log line.
//
// A message's own failure needs no such line: it is logged already, and may be ignored on purpose.
func (d *delivery) logIfSwallowed(t *plain.Try, msg *message.Message) {
	err := t.TransactionErr.Load()
	if err == nil || *err == nil || plain.IsPoison(*err) && !t.GetsFreeRetry(*err) {
		return
	}
	if isPoisoned := msg.Metadata[envelope.PoisonedReason] != t.Arrived.Metadata[envelope.PoisonedReason]; !isPoisoned {
		d.Logger.Error("Message is acked without its effect, because a middleware has swallowed this error. "+
			"If that middleware has kept the message, for example in a retry topic, nothing is lost. "+
			"Otherwise let it return errors to NewFailureHandling, and publish the message again",
			text.Loggable(*err), t.Fields())
	}
}

// verdict is what a failed attempt means for its message.
type verdict struct {
	waitsFor      waitReason          // If it is notWaiting, the attempt counts, unless it gets a free retry.
	source        executor.WaitSource // It is set only for waitUnavailable.
	isPermanent   bool
	delay         time.Duration // What RetryAfter or RestHandler has asked for.
	isBadData     bool          // The error is about this message's data, so other messages will probably succeed.
	isUndecodable bool          // The payload cannot be decoded, and the handler has not asked for a later retry.
	restsHandler  bool
	getsFreeRetry bool
	isVictim      bool // The attempt timed out in the store's queue of deadlock victims, where the next one begins.
}

// judge classifies a failed attempt. It looks both at the returned error and at the original one, which the library's
// later middlewares have left in the try.
func (d *delivery) judge(t *plain.Try, returned error) verdict {
	_, returned = t.ExplainCancellation(returned)
	isOfAnotherPart, inner := t.ExplainCancellation(*cmp.Or(t.TransactionErr.Load(), t.OtherErr.Load(), new(error)))
	err := errors.Join(returned, inner)
	failure := executor.MiddlewareFailure(err)
	asked, decoded := failure.Retry, failure.DecodedText(t.Arrived.Payload)
	v := verdict{isPermanent: plain.IsPermanent(err), delay: min(max(asked.RetryAfter, asked.Rest), longestDelay)}
	v.restsHandler = errs.Wraps[*errs.RestError](err)
	// If a parent row is missing, another topic is probably late, and the next messages will fail too.
	v.isBadData = asked.Class == scheduler.Data && decoded != executor.OtherText && !sqldb.MissingParent(err)
	v.isUndecodable = v.delay == 0 && decoded == executor.Payload
	v.getsFreeRetry = t.GetsFreeRetry(err)
	v.isVictim = errors.Is(err, core.ErrDeadlockDelay) && t.LockWait.IsQueued()
	isLate := plain.IsMarkedLate(err)
	isBlameless := plain.IsBlameless(err) && !isLate
	hasSeenStore := inner != nil && t.TransactionErr.Load() != nil && !isLate && !isOfAnotherPart
	isUnavailable := errors.Is(err, core.ErrUnavailable) || t.IsUnavailable.Load()
	switch {
	case plain.MayHaveTakenEffect(inner):
		// Do not wait: another attempt could be acked as a duplicate, and nobody would check the uncertain effect.
	case isBlameless && errors.Is(err, core.ErrInvalidOption):
		v.waitsFor = waitSetUp
	case isBlameless, plain.IsBeingStopped(t), isUnavailable, d.hasMetOpenBreaker(t, err) && !v.isPermanent:
		v.waitsFor, v.source = waitUnavailable, executor.SourceHandler
		if hasSeenStore && isBlameless && !t.IsUnavailable.Load() {
			v.source = executor.SourceOf(inner)
		}
	case !hasSeenStore && d.Store != nil && executor.IsPassingConflict(err):
		// The conflict arose outside the transaction, as in a middleware's own.
		v.waitsFor, v.source = waitUnavailable, executor.SourceOf(err)
	case !hasSeenStore && d.Store != nil && d.Store.IsDown(context.WithoutCancel(t)):
		// The failure arose outside the transaction, but that code probably uses the same database.
		v.waitsFor, v.source = waitUnavailable, executor.SourceDatabase
	}
	if v.waitsFor == notWaiting && d.mustNotPoison(t, v.isPermanent) {
		v.waitsFor = waitFailure
	}
	return v
}

// hasMetOpenBreaker reports whether a circuit breaker has rejected the attempt. A breaker before the transaction leaves
// nothing in the context, and stays open for a while after an outage. A middleware may have rewritten its error, so the
// error's text is searched too.
//
// A match is ignored if the message contains the same words, because the error may be quoting it. A half-open breaker's
// "too many requests" is a common phrase, so it counts only once some message has met an open breaker.
func (d *delivery) hasMetOpenBreaker(t *plain.Try, err error) bool {
	wasTurnedAway := d.chain.HasTransaction.Load() && t.TransactionErr.Load() == nil
	quotes := func(other error) bool {
		return wasTurnedAway && strings.Contains(err.Error(), other.Error()) && !mentions(t.Arrived, other.Error())
	}
	if quotes(gobreaker.ErrOpenState) {
		d.sawOpenBreaker.Store(true)
		return true
	}
	return plain.IsBreakerOpen(err) || d.sawOpenBreaker.Load() && quotes(gobreaker.ErrTooManyRequests)
}

// mentions reports whether the payload or metadata of msg contains words. It skips the poison reason of a requeued
// message, which the producer has not written.
func mentions(msg *message.Message, words string) bool {
	for field, value := range msg.Metadata {
		if field != envelope.PoisonedReason && strings.Contains(value, words) {
			return true
		}
	}
	return bytes.Contains(msg.Payload, []byte(words))
}

// mustNotPoison reports whether the message must wait instead of being poisoned. A handler that reads dead letters would
// get them back for ever, and a Forwarder fails whenever its broker is down. Behind another middleware, a Forwarder is
// recognized only by its default name or its envelopes.
func (d *delivery) mustNotPoison(t *plain.Try, isPermanent bool) bool {
	if t.Handler == routerbind.RequeuerName || message.SubscribeTopicFromCtx(t) == d.PoisonQueue.Topic {
		return true
	}
	forwards := routerbind.HasForwarderName(t.Handler) || routerbind.IsForwarder(d.next) ||
		routerbind.IsEnvelope(t.Arrived) && !d.chain.HasTransaction.Load()
	return forwards && !isPermanent
}
