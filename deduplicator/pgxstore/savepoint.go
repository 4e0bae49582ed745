package pgxstore

import (
	"context"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/txscope"
)

// undoTimeout bounds the rollback to a savepoint, which must run although its context has ended.
const undoTimeout = 30 * time.Second

// savepoint is a step of a handler that behaves like a transaction of its own: unless Commit succeeds, its writes are
// undone. The handler may ignore the step's error and commit, so if they cannot be undone, its transaction must fail.
type savepoint struct {
	*tx
	name  string
	ended bool

	// scope has the AfterCommit functions that were registered under [WithTx]. Commit passes them on to outer.
	scope txscope.Scope
	outer *txscope.Scope
}

// savepointKey is the context key of a savepoint that was given to [WithTx].
type savepointKey struct{}

// Begin starts a savepoint, as pgx does within a transaction.
func (t *tx) Begin(ctx context.Context) (pgx.Tx, error) {
	point, request := &savepoint{tx: t}, &use{query: "SAVEPOINT"}
	point.scope.Commit = point.Commit
	request.work = func(conn *pgx.Conn) error {
		request.conn.savepoints++ // Each call of [Tx] returns a new tx, so only the connection can count.
		point.name = "pgxstore_" + strconv.Itoa(request.conn.savepoints)
		_, err := conn.Exec(ctx, "SAVEPOINT "+point.name)
		return err
	}
	err := t.submit(ctx, request)
	point.ended = err != nil
	return point, err
}

func (s *savepoint) Commit(ctx context.Context) error {
	if s.ended {
		return pgx.ErrTxClosed
	}
	if _, err := s.Exec(ctx, "RELEASE SAVEPOINT "+s.name); err != nil {
		_ = s.Rollback(ctx) // If it fails, so does the transaction.
		return err
	}
	s.ended = true
	if s.outer != nil {
		s.scope.RunHooks(s.outer.AfterCommit)
	}
	return nil
}

func (s *savepoint) Rollback(ctx context.Context) error {
	if s.ended {
		return pgx.ErrTxClosed
	}
	s.ended = true
	ctx = context.WithoutCancel(ctx)
	undo, cancel := context.WithTimeout(ctx, undoTimeout)
	defer cancel()
	_, err := s.Exec(undo, "ROLLBACK TO SAVEPOINT "+s.name+"; RELEASE SAVEPOINT "+s.name)
	if err != nil && !sqldb.Answered(err) { // After an error of its own, the server refuses to commit anyway.
		_ = s.do(ctx, "", func(conn *pgx.Conn) error { return conn.Close(undo) })
	}
	return err
}
