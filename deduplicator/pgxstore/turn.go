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

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/joindb"
)

// turn is a [Pool]'s exclusive use of a transaction, for one statement or one step (a savepoint). It is safe for
// concurrent use, because transaction managers can end a step from another goroutine.
type turn struct {
	*joindb.Turn
	conn *conn

	mu          sync.Mutex // held during a statement, and while the step ends
	hasEnded    bool
	isCommitted atomic.Bool
}

// takeTurn waits for the exclusive use of the transaction of ctx, which must belong to pool. It returns a nil turn and no
// error if the call must run on pool instead.
func takeTurn(ctx context.Context, pool *pgxpool.Pool) (*turn, error) {
	taken, err := joindb.TakeTurn(ctx)
	if taken == nil {
		return nil, err
	}
	probe := &use{work: func(*conn) error { return nil }} // The probe finds the connection, and has no statement.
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

// send runs a request under the rules of joindb. The caller must hold t.mu.
func (t *turn) send(ctx context.Context, request *use) error {
	if t.hasEnded {
		return pgx.ErrTxClosed
	}
	// Let joindb check every statement of a batch first, because any of them may be a COMMIT.
	for _, query := range request.batch {
		if err := t.Send(query.SQL, func() error { return nil }); err != nil {
			return err
		}
	}
	work := request.work
	request.isOfPool = true
	request.work = func(c *conn) error {
		t.conn.types.Lock()
		defer t.conn.types.Unlock()
		return work(c)
	}
	return t.Send(request.query, func() error { return request.send(ctx, t.Tx()) })
}

// beginStep starts a savepoint, which holds the turn until it ends. If beginStep fails, the turn is released.
func (t *turn) beginStep(isReadOnly bool) (pgx.Tx, error) {
	if err := t.Begin(isReadOnly); err != nil {
		return nil, err
	}
	step := &savepoint{tx: t.tx(), isStep: true, inner: make(chan struct{}, 1)}
	step.scope.Commit = step.Commit
	return step, nil
}

// commit ends the step as pgx ends a real transaction: it rolls back if ctx is cancelled, and returns
// pgx.ErrTxCommitRollback if a statement has failed.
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

// undoNested rolls back to a savepoint within the step, and rolls the whole transaction back if it cannot. It waits for a
// running statement instead of returning errBusy, because callers ignore a rollback's error.
func (t *turn) undoNested(ctx context.Context, statement string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	err := t.send(ctx, &use{query: statement, work: func(c *conn) error {
		_, err := c.Conn().Exec(ctx, statement)
		return err
	}})
	// If the error comes from the server, nothing more is needed: the server will refuse the step's commit.
	if err != nil && !t.hasEnded && !sqldb.Answered(err) {
		t.Fail(err)
	}
	return err
}

// watchedSource wraps the source of a CopyFrom. It unlocks the type map during each callback, so that the source can scan
// the rows of an earlier query. A source that sends a statement gets an error, instead of waiting for ever for its own
// COPY.
//
// That covers only statements on a [Pool]. A source that publishes or uses [Tx] does wait for ever, and so can a Scanner,
// a Valuer or a tracer that uses the database with the message's context.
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
