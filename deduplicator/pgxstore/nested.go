package pgxstore

import (
	"cmp"
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
)

// callersSavepoint is a savepoint that [Pool.BeginTx] has started in the transaction of [WithTx], as in an HTTP request.
// Its caller treats it as a transaction of the pool, so its writes are undone unless it commits. Its AfterCommit
// functions wait for the enclosing transaction.
type callersSavepoint struct {
	pgx.Tx
	scope txscope.Scope
}

func newCallersSavepoint(nested pgx.Tx, parent *txscope.Scope) *callersSavepoint {
	point := &callersSavepoint{Tx: nested}
	point.scope.Commit, point.scope.Parent = point.Commit, parent
	return point
}

func (s *callersSavepoint) Commit(ctx context.Context) error {
	// If the commit is bound to fail, roll back instead. After a failed Commit pgx refuses Rollback, which would leave
	// the savepoint's writes in the enclosing transaction.
	failure := ctx.Err()
	if conn := s.Conn(); failure == nil && conn != nil && conn.PgConn().TxStatus() == failedTransaction {
		failure = pgx.ErrTxCommitRollback
	}
	if failure != nil {
		return cmp.Or(s.Rollback(ctx), failure)
	}
	release, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()
	if err := s.Tx.Commit(release); err != nil {
		return err
	}
	s.scope.RunHooks(s.scope.Parent.AfterCommit)
	return nil
}

// Rollback ignores the end of ctx, because the enclosing transaction can outlive that context and commit.
func (s *callersSavepoint) Rollback(ctx context.Context) error {
	undo, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()
	return s.Tx.Rollback(undo)
}
