package joindb

import (
	"context"
	"database/sql"
	"sync"
	"time"
)

// outcomeLimit bounds how long a goroutine that outlives its handler waits for the transaction to end. In a transaction
// group, a later handler may be waiting for that goroutine.
const outcomeLimit = 30 * time.Second

func (c *Call) errNotCommitted() error {
	return c.errorf("the context is that of an attempt that has failed, or whose commit was not confirmed: %w", sql.ErrTxDone)
}

// outcome is what became of a transaction. It is safe for concurrent use.
type outcome struct {
	once        sync.Once
	settled     chan struct{}
	isCommitted bool
}

// Settle must be called when the transaction has ended. Only the first call counts.
func (o *outcome) Settle(isCommitted bool) {
	o.once.Do(func() {
		o.isCommitted = isCommitted
		close(o.settled)
	})
}

// awaitOutcome returns nil if the transaction of c commits.
func (c *Call) awaitOutcome(ctx context.Context) error {
	select {
	case <-c.state.settled:
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(outcomeLimit):
		if c.owner != nil {
			// The group must not commit without this statement, if that can still be prevented.
			c.owner.RepeatAlone()
		}
		return c.errorf("the context's handler has returned, but its transaction has not ended within %v; "+
			"start background work in middleware.AfterCommit", outcomeLimit)
	}
	if !c.state.isCommitted {
		return c.errNotCommitted()
	}
	return nil
}
