package joindb

import (
	"context"
	"database/sql"
	"time"
)

// Turn gives pgxstore.JoinPool, which has no handle, the handle's rules. It lasts for one statement, or from [Turn.Begin]
// to the end of that step. It is not safe for concurrent use.
type Turn struct {
	call *Call
	step *savepoint // nil until Begin
}

// TakeTurn waits for the turn in the transaction of ctx. It returns nil if the pool serves ctx.
func TakeTurn(ctx context.Context) (*Turn, error) {
	for {
		call, err := callOf(ctx)
		if err == nil {
			call.enterThrough(JoinPool)
			call, err = call.current(ctx)
		}
		if call == nil {
			return nil, err
		}
		if err := call.takeTurn(ctx); err != nil {
			return nil, call.noteError(err)
		}
		if !call.ended() {
			call.state.addConn()
			return &Turn{call: call}, nil
		}
		call.giveTurn() // The handler has returned meanwhile.
	}
}

// Tx returns the transaction that t may use.
func (t *Turn) Tx() *sql.Tx { return t.call.tx }

// TakeInner acquires a turn among the goroutines that share the savepoint of t, by sending to inner. It waits by the
// rules of [TakeTurn], and is safe for concurrent use.
func (t *Turn) TakeInner(ctx context.Context, inner chan<- struct{}) error {
	return t.call.noteError(t.call.take(ctx, inner, t.step.ended))
}

// Send calls send, which sends query and reads all of its result.
//
// A query that would end the transaction is refused, and fails the whole attempt. The pool itself accepts a batch with
// BEGIN and COMMIT, so the handler might otherwise blame the error on its message.
func (t *Turn) Send(query string, send func() error) error {
	if err := t.call.screen(query); err != nil {
		return t.call.fail(err)
	}
	if t.step != nil {
		return t.step.send(query, func(*sql.Tx) error { return send() })
	}
	return t.call.noteError(t.call.runStatement(query, func(*sql.Tx) error { return send() }))
}

// InCallback calls user code in the midst of a statement. If that code waits for the turn, it gets an error instead of
// hanging.
func (t *Turn) InCallback(callback func()) {
	t.call.setIdleSince(time.Now())
	t.call.isInCallback.Store(true)
	defer t.call.isInCallback.Store(false)
	defer t.call.setIdleSince(time.Time{})
	callback()
}

// Fail rolls the whole transaction back, because a part of it cannot be undone alone.
func (t *Turn) Fail(cause error) {
	_ = t.call.fail(t.call.errorf("roll back to a savepoint: %w", cause))
}

// Release ends a turn that has not begun a step.
func (t *Turn) Release() {
	t.call.state.removeConn()
	t.call.giveTurn()
}

// Begin starts a savepoint. As with a transaction of pgx, cancelling a context does not roll it back. An error ends the
// turn.
func (t *Turn) Begin(isReadOnly bool) (err error) {
	if t.step, err = newSavepoint(context.Background(), t.call, isReadOnly); err != nil {
		t.call.state.removeConn()
	}
	return err
}

// End commits or rolls back the step, and ends the turn.
func (t *Turn) End(commit bool) error {
	defer t.call.state.removeConn()
	if commit {
		return t.step.Commit()
	}
	return t.step.Rollback()
}

// FailAttempt ends the attempt of ctx with cause, whatever its handler returns. Outside a running handler it only returns
// cause. If the attempt has already failed, FailAttempt reports the earlier failure, which may be the true cause.
func FailAttempt(ctx context.Context, cause error) error {
	handler := innermostCall(ctx).handler()
	if handler == nil || handler.ended() {
		return cause
	}
	handler.enterThrough(JoinPool)
	if err := handler.checkNotFailed(); err != nil {
		return err
	}
	return handler.fail(cause)
}
