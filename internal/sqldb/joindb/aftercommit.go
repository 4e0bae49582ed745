package joindb

import (
	"context"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
)

// A repository often registers an AfterCommit function with the context that it has been given, and not with that of its
// own savepoint. The function must still be dropped with the savepoint's writes. The context does not tell whether it
// belongs to the savepoint, so the goroutine decides, as for a [Bypass].

// registration is an AfterCommit function that a savepoint's rollback may drop.
type registration struct {
	goroutine string
	done      <-chan struct{} // of its context
	isDropped atomic.Bool
}

// outermost returns the call of the real transaction, of which c may be a savepoint. It is nil for a nil c.
func (c *Call) outermost() *Call {
	for c != nil && c.outer != nil && txscope.IsOfHandle(c.tx) {
		c = c.outer
	}
	return c
}

// UnlessUndone wraps an AfterCommit function, so that it does nothing once [Mark.Undo] has dropped it.
func UnlessUndone(ctx context.Context, f func()) func() {
	c := innermostCall(ctx).outermost()
	if c == nil || !c.hasMarks.Load() {
		return f
	}
	if step := innermostStep(ctx); step != nil && step.hasFailed.Load() {
		return f // It responds to the failure, before a deferred Rollback.
	}
	r := &registration{goroutine: goroutineNumber(), done: ctx.Done()}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.registrations = append(c.registrations, r)
	return func() {
		if !r.isDropped.Load() {
			f()
		}
	}
}

// Mark is the start of a savepoint among the AfterCommit functions of its transaction.
type Mark struct {
	call  *Call // nil if there is none
	first int
}

// NewMark must be called before a savepoint begins in the transaction of ctx.
func NewMark(ctx context.Context) Mark { return innermostCall(ctx).newMark() }

func (c *Call) newMark() Mark {
	if c = c.outermost(); c == nil {
		return Mark{}
	}
	c.hasMarks.Store(true)
	c.mu.Lock()
	defer c.mu.Unlock()
	return Mark{c, len(c.registrations)}
}

// Undo drops the functions that the calling goroutine has registered since m. If ctx, the savepoint's context, has
// ended, database/sql may be rolling back on a goroutine of its own. So Undo then also drops those that have that context.
func (m Mark) Undo(ctx context.Context) {
	if m.call == nil {
		return
	}
	m.call.mu.Lock()
	defer m.call.mu.Unlock()
	for _, r := range m.call.registrations[m.first:] {
		if r.goroutine == goroutineNumber() || ctx.Err() != nil && r.done == ctx.Done() {
			r.isDropped.Store(true)
		}
	}
}
