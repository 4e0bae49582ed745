package plain

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
)

// ReturnErrors treats the failures of one handler, under the plugin's option of that name, as a plain middleware does.
type ReturnErrors struct {
	store    core.Engine
	failures failures
}

// NewReturnErrors returns a ReturnErrors that gives no warnings, because the plugin has its own.
func NewReturnErrors(store core.Engine) *ReturnErrors {
	return &ReturnErrors{store: store, failures: failures{warn: func(string) {}}}
}

// Run runs an attempt, and prepares a failed message and its error for the Router's middlewares.
func (r *ReturnErrors) Run(attempt message.HandlerFunc, msg *message.Message) ([]*message.Message, error) {
	if err := beginAttempt(msg); err != nil {
		return nil, err
	}
	if p := passOf(msg.Context()); p != nil {
		p.userTime.Store(&stopwatch{created: time.Now()})
	}
	outputs, err := attempt(msg)
	if err != nil {
		err = r.failures.report(msg, blame(msg.Context(), err))
	}
	return outputs, err
}

// Time wraps the user's code in the transaction, to measure its share of a timeout.
func (r *ReturnErrors) Time(work message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx := msg.Context()
		if p := passOf(ctx); p != nil {
			userTime := p.userTime.Load()
			userTime.set(ctx, true)
			defer userTime.set(ctx, false)
		}
		outputs, err := work(msg)
		noteHandler(ctx, err)
		return outputs, err
	}
}

// IsOwnTimeout reports whether the message is to blame for the timeout of its last attempt. Doubts is a counter that the
// caller keeps for the whole delivery.
func (r *ReturnErrors) IsOwnTimeout(p *Pass, doubts *atomic.Int32) bool {
	return r.failures.isOwnTimeout(r.store, timeout{msg: p.Arrived, userTime: p.userTime.Load(), doubts: doubts})
}

// PassKey is the context key under which the plugin gives a [Pass], if it has the option ReturnErrors.
type PassKey struct{}

// Pass is what this package knows of a message that the plugin passes through the Router's middlewares.
type Pass struct {
	// Arrived is the subscriber's message. The middlewares have a copy, which is never nacked.
	Arrived *message.Message

	// Closing is closed when the handler is to stop.
	Closing <-chan struct{}

	// HasWaited is set once the plugin has made this delivery wait for the database, which no middleware sees.
	HasWaited *atomic.Bool

	userTime atomic.Pointer[stopwatch] // Of the last attempt.
}

// passOf returns nil unless the plugin protects the handler, with ReturnErrors.
func passOf(ctx context.Context) *Pass {
	if p, ok := ctx.Value(PassKey{}).(*Pass); ok && executor.PluginProtects(ctx) {
		return p
	}
	return nil
}

func (p *Pass) closing() <-chan struct{} {
	if p == nil {
		return nil
	}
	return p.Closing
}

// NoteFailure tells a [FailureHandling] how the plugin has classified a failure, which its error alone does not show.
func NoteFailure(ctx context.Context, failure *executor.Failure) {
	tryOf(ctx).noteTransaction(executor.Failed, errorOf(failure))
}
