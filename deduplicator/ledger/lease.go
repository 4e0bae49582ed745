package ledger

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
)

type callKey = txscope.InLedgerKey

// hold calls do, and renews the lease until do returns. A [Transport] attributes do's requests to the argument "of",
// which is nil for the lookup of [AskProvider].
func (e *execution) hold(ctx context.Context, of *execution, do func(context.Context)) {
	callCtx, cancel := e.callContext(ctx)
	stop := e.keepLease(ctx, cancel)
	defer cancel(nil)
	defer stop()
	do(context.WithValue(callCtx, callKey{}, of))
}

// callContext returns the context for the call. Under [AskOperator], an interrupted call needs an operator's decision, so
// the context passes on a cancellation of ctx only after a delay. The delay ends in time to record the outcome before the
// handler is abandoned. The deadline of ctx applies unchanged.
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

// keepLease renews the lease after each third of its duration, and cancels the call if the lease is lost. The function
// stop ends the renewals, and waits for their goroutine.
func (e *execution) keepLease(ctx context.Context, cancel context.CancelCauseFunc) (stop func()) {
	// The renewals outlast ctx, because the call may do so too.
	return async.Background(context.WithoutCancel(ctx), func(ctx context.Context) {
		// Keep trying after an error, because the database may be back before the lease expires.
		for async.Pause(ctx, e.lease/3) {
			if renewed, err := e.exec(ctx, e.queries.renew, e.key, e.token); err == nil && !renewed {
				cancel(e.fenced())
				return
			}
		}
	})
}

func (e *execution) fenced() error {
	return e.error(deduplicator.ErrUnavailable, false, "this process was away for too long, and another one has taken the effect over; "+
		"the call's lease was not renewed in time, and the next attempt reads the recorded outcome")
}
