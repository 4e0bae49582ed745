package pgxstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/internal/joindb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// turn is a [Pool]'s sole use of a transaction, for one statement or one step. It is safe for concurrent use, because
// transaction managers can end a step from another goroutine.
type turn struct {
	*joindb.Turn
	conn *conn

	mu          sync.Mutex // held during a statement, and while the step ends
	hasEnded    bool
	isCommitted atomic.Bool
}

// takeTurn waits for the turn in the transaction of ctx, which must be one of pool. It returns nil if pool serves ctx.
func takeTurn(ctx context.Context, pool *pgxpool.Pool) (*turn, error) {
	taken, err := joindb.TakeTurn(ctx)
	if taken == nil {
		return nil, err
	}
	probe := &use{work: func(*pgx.Conn) error { return nil }} // It finds the connection, and sends nothing.
	err = taken.Send("", func() error {
		err := probe.send(ctx, taken.Tx())
		if isForeign(ctx, probe, err) || probe.conn != nil && probe.conn.pool != pool {
			return joindb.FailAttempt(ctx, errOtherPool)
		}
		return err
	})
	if err != nil {
		taken.Release()
		return nil, err
	}
	return &turn{Turn: taken, conn: probe.conn}, nil
}

// tx returns the transaction for statements within t.
func (t *turn) tx() *tx { return &tx{sql: t.Tx(), conn: t.conn.Conn(), turn: t} }

// errBusy is returned instead of waiting, because the caller may be a callback of the statement that is running.
var errBusy = errors.New("pgxstore.JoinPool: the transaction is busy; like one of pgx, it takes one call at a time")

func (t *turn) submit(ctx context.Context, request *use) error {
	if !t.mu.TryLock() {
		return errBusy
	}
	defer t.mu.Unlock()
	return t.send(ctx, request)
}

// send needs the lock of t.
func (t *turn) send(ctx context.Context, request *use) error {
	if t.hasEnded {
		return pgx.ErrTxClosed
	}
	for _, query := range request.batch { // The rules must see them all, since any one may be a COMMIT.
		if err := t.Send(query.SQL, func() error { return nil }); err != nil {
			return err
		}
	}
	work := request.work
	request.isOfPool = true
	request.work = func(conn *pgx.Conn) error {
		t.conn.types.Lock()
		defer t.conn.types.Unlock()
		return work(conn)
	}
	return t.Send(request.query, func() error { return request.send(ctx, t.Tx()) })
}

// beginStep returns a savepoint that keeps t until it ends. An error ends t.
func (t *turn) beginStep() (pgx.Tx, error) {
	if err := t.Begin(); err != nil {
		return nil, err
	}
	step := &savepoint{tx: t.tx(), isStep: true, inner: make(chan struct{}, 1)}
	step.scope.Commit = step.Commit
	return step, nil
}

// commit ends the step with the results of a transaction of the pool, which a cancelled Commit rolls back.
func (t *turn) commit(ctx context.Context) error {
	cancelled := ctx.Err()
	err := t.end(cancelled == nil)
	if sqldb.Spoilt(err) {
		return fmt.Errorf("%w: %w", pgx.ErrTxCommitRollback, err)
	}
	return cmp.Or(err, cancelled)
}

func (t *turn) end(commit bool) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.hasEnded {
		return pgx.ErrTxClosed
	}
	t.hasEnded = true
	err := t.End(commit)
	t.isCommitted.Store(commit && err == nil)
	return err
}

// undoNested rolls back to a savepoint within the step, or else the whole transaction. Callers ignore a rollback's error,
// so it waits for a statement that is running.
func (t *turn) undoNested(ctx context.Context, statement string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	err := t.send(ctx, &use{query: statement, work: func(conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, statement)
		return err
	}})
	if err != nil && !t.hasEnded && !sqldb.Answered(err) { // After an error of its own, the server refuses the step's commit.
		t.Fail(err)
	}
	return err
}

// watchedSource lets the source of a CopyFrom scan earlier rows, and keeps it from waiting for its own statement for ever.
type watchedSource struct {
	pgx.CopyFromSource
	turn *turn
}

func (s watchedSource) call(callback func()) {
	s.turn.conn.types.Unlock()
	defer s.turn.conn.types.Lock()
	s.turn.InCallback(callback)
}

func (s watchedSource) Next() (ok bool) {
	s.call(func() { ok = s.CopyFromSource.Next() })
	return ok
}

func (s watchedSource) Values() (values []any, err error) {
	s.call(func() { values, err = s.CopyFromSource.Values() })
	return values, err
}
