package joindb

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

func (c *Call) errUndoesOthers() error {
	bypasses, remedy := "middleware.Tx, TxFrom, RunInTx on the pool", "JoinDB"
	if c.entry() == JoinPool {
		bypasses, remedy = "pgxstore.Tx, TxFrom", "JoinPool"
	}
	return c.errorf("the rollback of a repository's transaction could have undone another goroutine's use of %s or the "+
		"outbox; in goroutines, write through %s and give Outbox.Publish a transaction of %[2]s, "+
		"or wait until the other goroutines have finished", bypasses, remedy)
}

// bypassState is what a savepoint knows of bypasses.
type bypassState struct {
	user        string // the goroutine of the latest bypass
	hasStranger bool   // Some bypass is certainly not from the savepoint's own goroutine.

	isRollingBack bool
}

// Bypass announces a use of tx that does not go through the handle, and lasts until done is called. It first waits for a
// rollback that is under way. It does nothing if ctx has no call for tx.
//
// A bypass from the goroutine of the open savepoint belongs to that savepoint, and shares its fate. The savepoint's
// rollback would also undo a bypass from another goroutine, so in that case it fails the whole transaction.
func Bypass(ctx context.Context, tx *sql.Tx) (done func()) {
	c := CallFor(ctx, tx)
	if c == nil {
		return func() {}
	}
	c.wasBypassed.Store(true)
	c.beginBypass()
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.bypasses--
	}
}

func (c *Call) beginBypass() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.latest.isBeingUndone() && c.state.ctx.Err() == nil && c.failure == nil && !isInStatement() {
		ended := c.latest.ended
		c.mu.Unlock()
		select {
		case <-ended:
		case <-c.state.ctx.Done():
		case <-time.After(idleLimit):
			if c.idleTime() >= idleLimit {
				// The rollback waits for rows that the caller is still reading, so each would wait for the other.
				_ = c.failAsIdle()
			}
		}
		c.mu.Lock()
	}
	c.bypasses++
	if s := c.latest; s.isOpen() {
		// The savepoint's own code and other code have the same context and transaction. Only the goroutine tells them apart.
		user := goroutineNumber()
		s.hasStranger = s.hasStranger || s.user != "" && s.user != user
		s.user = user
		s.writes.isSeen.Store(true)
	}
}

// isOpen is false for a nil s.
func (s *savepoint) isOpen() bool { return s != nil && !async.IsClosed(s.ended) }

func (s *savepoint) isBeingUndone() bool {
	return s.isOpen() && (s.isRollingBack || s.ctx.Err() != nil)
}

// watchBypasses makes s the savepoint that records bypasses. Call it before s begins.
func (s *savepoint) watchBypasses() {
	c := s.call
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latest, s.hasStranger = s, c.bypasses > 0
}

func (s *savepoint) wasBypassed() bool {
	s.call.mu.Lock()
	defer s.call.mu.Unlock()
	return s.user != "" || s.hasStranger
}

// beginRollback makes further bypasses wait. It returns an error if the rollback could undo a bypass that does not
// belong to s.
//
// The goroutine that rolls back is taken for the owner of s. Once the context of s has ended, database/sql may roll
// back on a goroutine of its own. Bypasses then count as the owner's if they all come from one goroutine.
func (s *savepoint) beginRollback() error {
	s.call.mu.Lock()
	defer s.call.mu.Unlock()
	s.isRollingBack = true
	isOthers := s.user != "" && s.ctx.Err() == nil && s.user != goroutineNumber()
	if isOthers || s.hasStranger || s.call.bypasses > 0 {
		return s.call.errUndoesOthers()
	}
	return nil
}

// BetweenSavepoints calls use while the call of ctx has no open savepoint, whose rollback would undo what use writes.
func BetweenSavepoints(ctx context.Context, use func() error) error {
	if c, _ := callOf(ctx); c != nil {
		if err := c.takeTurn(ctx); err != nil {
			return err
		}
		defer c.giveTurn()
	}
	return use()
}
