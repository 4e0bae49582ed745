package consumer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// The two ends of a pass. Both run on the Router's goroutine for the message.

var (
	errContextReplaced = errors.New("middleware: Deduplicate can't protect a message whose context was replaced by " +
		"another middleware; derive the new one from msg.Context()")
	errNacked = errors.New("middleware: another middleware has nacked the message")

	// errDeferred wraps context.Canceled, which the Router does not log.
	errDeferred = fmt.Errorf("middleware: the message was not handled and gets another attempt: %w", context.Canceled)
)

// outermost surrounds all middlewares, to learn their error and to keep their acks from ending the pass early.
func outermost(next message.HandlerFunc) message.HandlerFunc {
	return func(carrier *message.Message) (_ []*message.Message, err error) {
		p := passFrom(carrier.Context())
		// GoChannel can hand the context of a protected handler's output to a handler that is not protected.
		if p == nil || p.entered.Swap(true) {
			return next(carrier)
		}
		err = executor.ErrGoexit
		defer func() {
			p.leave(err)
			if errors.Is(err, executor.ErrGoexit) { // The Router would neither ack nor nack.
				carrier.Nack()
			}
		}()
		defer p.consumer.executor.Recover(&err)

		msg := message.NewMessage(carrier.UUID, carrier.Payload)
		msg.Metadata = carrier.Metadata
		msg.SetContext(p.consumer.executor.RestoreContext(carrier.Context(), p.input))
		outputs, err := next(msg)
		if p.consumer.traits.servesHTTP {
			p.keepStatus(msg)
		}
		if err == nil && async.IsClosed(msg.Nacked()) {
			return nil, errNacked
		}
		if r := p.state().reply; r != nil && err == nil {
			r.handoff.Returned(outputs)
		}
		return outputs, err
	}
}

// innermost takes the place of the handler's function.
func (c *consumer) innermost(msg *message.Message) ([]*message.Message, error) {
	p := passFrom(msg.Context())
	if p == nil || p.consumer != c {
		return nil, errContextReplaced
	}
	r := p.arrive()
	if r != nil && r.repeatable && msg.Context().Err() != nil {
		return nil, fmt.Errorf("middleware: a Retry before a Timeout needs ResetContextOnRetry; "+
			"the attempt before failed: %w", r.result.Failure.Err)
	}
	if r == nil || r.repeatable || r == bypassed {
		r = c.attempt(p, msg)
		if c.traits.servesHTTP {
			p.state().httpStatus.Set(msg, r.result.Status.IsDurable())
		}
	}

	switch result := r.result; {
	case c.config.Errors != HideErrors && result.Failure != nil:
		return nil, result.Failure.Err
	case c.config.Errors == ReportErrors && !result.Status.IsDurable():
		return nil, errDeferred
	}
	return r.handoff.Messages(), nil
}

// attempt submits the message, and tells the observer what became of it.
func (c *consumer) attempt(p *pass, msg *message.Message) (r *reply) {
	ctx, ended := c.config.Observer.Try(msg.Context(), msg)
	r = dismissed // An extractor may end the goroutine.
	defer func() { ended(r.result.Observation()) }()
	r = p.submit(c.executor.NewJob(ctx, p.input, msg))
	if r == bypassed {
		r = c.runDetached(context.WithoutCancel(ctx), p.input.Detached(), msg)
	}
	return r
}

// runDetached handles a message whose middleware has returned and calls the handler from another goroutine. That looks
// like a filter, so the scheduler has acked the message, and this call is all that is left of it.
func (c *consumer) runDetached(ctx context.Context, input *executor.Input, msg *message.Message) *reply {
	c.executor.Warn("a middleware calls the handler after it has returned, so messages are acked before their effect " +
		"and are lost in a crash: let it wait for the handler, and use middleware.Concurrency for parallelism")
	job := c.executor.NewJob(ctx, input, msg)
	for {
		started := time.Now()
		result := c.executor.Execute(ctx, []*executor.Job{job}, new(scheduler.Stats))[0]
		c.executor.Outbox.Release(ctx, result.Outputs...)
		if input.Held != nil && input.NeverPassed() && core.Raised(result.Err, core.ErrHeldChanged) {
			input = &executor.Input{Message: input.Message} // It was taken for filtered, and is no longer held.
			job = c.executor.NewJob(ctx, input, msg)
			continue
		}
		isSafe := result.Status.IsDurable()
		if result.Status == executor.Failed {
			retryIn := c.config.Scheduling.Retry.InitialBackoff
			hold := executor.Hold{Input: input, Job: job, Failure: result.Failure, Attempts: 1, Started: started, RetryIn: retryIn}
			isSafe = c.config.Errors == ReturnErrors || input.Held != nil || c.executor.Hold(ctx, hold) == nil
		}
		if isSafe {
			return &reply{result: result}
		}
		select {
		case <-time.After(time.Second):
		case <-c.stopped:
			return dismissed
		}
	}
}
