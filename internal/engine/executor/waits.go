package executor

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// This file tells package telemetry why a message has had to wait. The cause travels in the context, and not as the error
// of [Result.Observation], because a user's observer may count each error as a failed attempt.

// Wait is a try that has ended because something was unavailable.
type Wait struct {
	Cause error
	At    time.Time
}

// waitWatch has its message because GoChannel can hand a context on to another handler.
type waitWatch struct {
	msg  *message.Message
	last atomic.Pointer[Wait]
}

type waitWatchKey struct{}

func waitWatchOf(ctx context.Context, msg *message.Message) *waitWatch {
	if watch, ok := ctx.Value(waitWatchKey{}).(*waitWatch); ok && watch.msg == msg {
		return watch
	}
	return nil
}

// WatchWaits returns the context for an [Observer]'s Try, and a function that returns the latest wait of msg, or nil.
func WatchWaits(ctx context.Context, msg *message.Message) (_ context.Context, last func() *Wait) {
	watch := waitWatchOf(ctx, msg) // An outer observer may be watching already.
	if watch == nil {
		watch = &waitWatch{msg: msg}
		ctx = context.WithValue(ctx, waitWatchKey{}, watch)
	}
	return ctx, watch.last.Load
}

// NoteWait records why msg must wait, if ctx comes from [WatchWaits].
func NoteWait(ctx context.Context, msg *message.Message, cause error) {
	if watch := waitWatchOf(ctx, msg); watch != nil {
		watch.last.Store(&Wait{Cause: cause, At: time.Now()})
	}
}

// waitReportKey includes the handler, because GoChannel can hand a context on to another.
type waitReportKey struct{ handler string }

// ReportWaits returns a message's context in which report gets the cause of each attempt that has to wait, or whose
// message is too old. Package handlertest needs it, because a handler can ignore a refusal, and the plugin shows
// middlewares no error.
func ReportWaits(ctx context.Context, report func(cause error)) context.Context {
	return context.WithValue(ctx, waitReportKey{message.HandlerNameFromCtx(ctx)}, report)
}

// noteWait calls [NoteWait] if the result shows an outage. A shutdown is none, and neither is another instance's work on
// a held message. A database that does not respond shows only as a timeout before the handler's call.
func (j *Job) noteWait(ctx context.Context, result Result) {
	switch {
	case result.Status == Unavailable:
		j.report(result.Err)
	case result.Status == Failed && result.Failure.Reason == heldstore.TooOld:
		j.report(result.Failure.Err)
	}
	switch {
	case result.Status == Unavailable && !core.Raised(result.Err, heldstore.ErrChanged):
		NoteWait(j.ctx, j.msg, result.Err)
	case result.Status == Interrupted && TimedOut(j.ctx):
		NoteWait(j.ctx, j.msg, Cause(j.ctx))
	case result.Status == Interrupted && TimedOut(ctx):
		NoteWait(j.ctx, j.msg, Cause(ctx))
	}
}

func (j *Job) report(cause error) {
	if report, ok := j.ctx.Value(waitReportKey{message.HandlerNameFromCtx(j.ctx)}).(func(error)); ok {
		report(cause)
	}
}
