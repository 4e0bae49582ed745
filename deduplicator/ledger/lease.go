package ledger

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/txscope"
)

type callKey = txscope.InLedgerKey

// hold calls do, and renews the lease until do returns. Of is the execution whose request do
// makes, if any, for a Transport. When do panics or ends its goroutine, the effect is unknown.
func (e *execution) hold(ctx context.Context, of *execution, do func(context.Context)) {
	callCtx, cancel := e.callContext(ctx)
	stop := e.keepLease(ctx, cancel)
	returned := false
	defer func() {
		stop()
		cancel(nil)
		if !returned {
			_ = e.finish(ctx, outcome{state: stateUnknown, reason: "the call panicked"}) // otherwise the lease ends it
		}
	}()
	do(context.WithValue(callCtx, callKey{}, of))
	returned = true
}

// callContext delays a cancellation that would leave the outcome to an operator, and keeps the deadline. The delay ends
// in time to record the outcome before the handler is abandoned.
func (e *execution) callContext(ctx context.Context) (context.Context, context.CancelCauseFunc) {
	outer, _ := ctx.Value(callKey{}).(*execution)
	if isDelayed := outer != nil && outer.effect.asksOperator(); isDelayed || !e.effect.asksOperator() {
		return context.WithCancelCause(ctx)
	}
	call, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	release := func() {}
	if deadline, ok := ctx.Deadline(); ok {
		call, release = context.WithDeadline(call, deadline)
	}
	stop := context.AfterFunc(ctx, func() {
		async.Pause(call, txscope.Grace(ctx)/5*4)
		cancel(context.Cause(ctx))
	})
	return call, func(cause error) { stop(); cancel(cause); release() }
}

// keepLease renews the lease every third of it, and cancels the call when the lease is lost.
// stop waits until it is at rest.
func (e *execution) keepLease(ctx context.Context, cancel context.CancelCauseFunc) (stop func()) {
	return async.Background(context.WithoutCancel(ctx), func(ctx context.Context) { // a call may go on after ctx ends
		for async.Pause(ctx, e.lease/3) { // after an error too: the database may be back in time
			if renewed, err := e.exec(ctx, e.queries.renew, e.key, e.token); err == nil && !renewed {
				cancel(e.fenced())
				return
			}
		}
	})
}

func (e *execution) fenced() error {
	return e.error(deduplicator.ErrUnavailable, false, "this process was away for too long, and another one has taken the effect over")
}
