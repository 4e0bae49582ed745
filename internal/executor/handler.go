package executor

import (
	"context"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
)

var errNacked = errors.New("middleware: the handler has nacked the message")

// callHandler is the one place that calls the user's handler. It gets a private copy of the message.
func (e *Executor) callHandler(tx *core.Tx, step *step, set *collector) (err error) {
	defer e.Recover(&err)
	job := step.job
	ctx := step.scope.Context(tx.Context(job.ctx, &job.claim))
	ctx = outbox.InputDelays{outbox.DelayOfInput(job.Message, job.msg)}.Context(ctx)
	msg := envelope.ForHandler(job.msg)
	msg.SetContext(set.contextFor(ctx, step))

	e.observeOnce.Do(func() {
		e.watched = e.watchTx(e.Handler)
		e.observed = e.Observe(e.watched)
	})
	handler := e.observed
	if set.enabled && e.setBased.Load() {
		// This call only collects the message. The observer sees the call for the whole set.
		handler = e.watched
	}
	returned, err := handler(msg)
	switch {
	case err != nil:
		return err
	case async.IsClosed(msg.Nacked()):
		return errNacked
	}
	step.outputs, err = e.toOutputs(job, returned)
	return err
}

func (e *Executor) runHooks(ctx context.Context, step *step) {
	step.scope.RunHooks(func(hook func()) {
		err := e.supervise(ctx, func() error { hook(); return nil })
		if err != nil {
			e.Logger.Error("AfterCommit function failed; the transaction is committed", err, e.Fields(step.job.Input, step.job))
		}
	})
}
