package foreign

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
)

// Watermill's Timeout cancels its context when the attempt returns, and leaves that context on the message. The
// publishers of watermill-amqp, watermill-sql and Redis Streams refuse such a message, so PoisonQueue could never
// publish it. EndAttempt therefore detaches a poison message from its deadline. Since the message may be retried
// instead, BeginAttempt attaches it again.

type lastAttemptKey struct{ msg *message.Message }

// betweenAttempts is the context of a message whose attempt has failed.
type betweenAttempts struct {
	context.Context //nolint:containedctx // It is a context.

	key     lastAttemptKey
	attempt context.Context //nolint:containedctx // The next attempt continues in it.
	err     error

	// isFollowed says that Done was called, so another context inherits this one's cancellation. A user's own retry
	// middleware may cut that link.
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

// EndAttempt leaves err on the message for its next attempt, and detaches a poison message from its deadline.
func EndAttempt(msg *message.Message, err error) {
	ctx := msg.Context()
	if _, hasDeadline := ctx.Deadline(); !hasDeadline && ctx.Err() == nil && !plain.IsAcked(msg) {
		return
	}
	between := &betweenAttempts{Context: ctx, key: lastAttemptKey{msg}, attempt: ctx, err: err}
	if plain.IsPoison(err) {
		between.Context = context.WithoutCancel(ctx)
	}
	msg.SetContext(between)
}

// BeginAttempt returns the previous failure if the message is retried after its context has ended, and otherwise nil.
func BeginAttempt(msg *message.Message) error {
	last, isRetry := msg.Context().Value(lastAttemptKey{msg}).(*betweenAttempts)
	if !isRetry {
		return nil
	}
	// Calling Done sets isFollowed if the present context still inherits its cancellation from last.
	if msg.Context().Done(); !last.isFollowed.Load() {
		return nil
	}
	if last.attempt.Err() != nil && msg.Context() == last {
		// Put the ended context back, because a user's own retry middleware may go on until the context ends.
		msg.SetContext(&betweenAttempts{Context: last.attempt, key: last.key, attempt: last.attempt, err: last.err})
		return plain.Blame(last.attempt, last.err)
	}
	if ctx := msg.Context(); last.attempt.Err() != nil && ctx.Done() != nil && ctx.Err() == nil {
		return nil // A Retry has kept the detached context, and a Timeout has derived a new deadline from it.
	}
	if last.attempt.Err() != nil {
		EndAttempt(msg, last.err)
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
