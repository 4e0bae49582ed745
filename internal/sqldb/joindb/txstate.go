package joindb

import (
	"context"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// TxState is what the calls of one transaction share. It is safe for concurrent use.
type TxState struct {
	outcome
	ctx context.Context //nolint:containedctx // Once it has ended, the transaction is rolled back.

	isJoined   atomic.Bool
	conns      atomic.Int32 // the number of the handle's connections that have joined and are still open
	wasRefused atomic.Bool  // A repository's statement may not have reached the session.
	committed  atomic.Int32 // the number of committed savepoints that needed no RELEASE
}

// NewTxState returns the state of a transaction that has not ended yet, and that the end of ctx rolls back.
func NewTxState(ctx context.Context) *TxState {
	return &TxState{outcome: outcome{settled: make(chan struct{})}, ctx: ctx}
}

func (s *TxState) addConn() {
	s.isJoined.Store(true)
	s.conns.Add(1)
}

func (s *TxState) removeConn() { s.conns.Add(-1) }

// openBuffer is buffered rows whose connection does not count as open for [TxState.IsCutShort]. Handlers can forget to
// close rows, and that leaves nothing to clean up in the session.
type openBuffer struct {
	*buffer
	state *TxState
}

func (s *TxState) excuse(rows *buffer) openBuffer {
	s.removeConn()
	return openBuffer{rows, s}
}

func (b openBuffer) Close() error {
	b.state.addConn()
	return nil
}

// IsCutShort reports whether a repository may have lost the session before it could clean up: one of its statements was
// refused, it still has a sql.Conn or a sql.Tx, or the transaction's context has ended. A rollback releases no advisory or
// named lock, and resets no variable of MySQL, so that session must not return to the pool. A nil s was never joined.
func (s *TxState) IsCutShort() bool {
	return s != nil && s.isJoined.Load() && (s.wasRefused.Load() || s.conns.Load() > 0 || s.ctx.Err() != nil)
}

// IsAbandoned reports whether the transaction's context has ended. It is false for a nil s.
func (s *TxState) IsAbandoned() bool { return s != nil && s.ctx.Err() != nil }

// noteError returns err, the result of a repository's statement. If the statement may not have run, it calls cutShort.
func (c *Call) noteError(err error) error {
	if err != nil && (!sqldb.Answered(err) || sqldb.Spoilt(err)) {
		c.cutShort()
	}
	return err
}

// cutShort records that a repository may have been unable to clean up the session. It also marks the enclosing calls,
// because the transaction of c may be a savepoint in theirs.
func (c *Call) cutShort() {
	for ; c != nil; c = c.outer {
		c.state.wasRefused.Store(true)
	}
}
