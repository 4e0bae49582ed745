package middleware_test

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

// A handler's own savepoints must work within and around RunInTx.

// inSavepoint runs one step of a handler, as a transaction of the step's own would: the writes of work are undone if it
// fails or panics, or if ctx ends. So the handler may ignore the error and carry on.
//
// Rolling back to a savepoint undoes everything that tx has written since, whoever wrote it. No other goroutine may use
// tx until inSavepoint returns.
func inSavepoint(ctx context.Context, tx *sql.Tx, work func() error) error {
	point, err := beginSavepoint(ctx, tx)
	if err != nil {
		return err
	}
	panicked := true
	defer func() {
		if panicked {
			_ = point.rollback(ctx) // If this fails, so does the message.
		}
	}()
	err = work()
	panicked = false
	if err == nil {
		return point.release(ctx)
	}
	return point.rollbackAfter(ctx, err)
}

// savepoint is the start of a step within the message's transaction.
type savepoint struct {
	tx   *sql.Tx
	name string
}

// savepointCount gives each savepoint its own name, so that a step can never end an enclosing one by mistake.
var savepointCount atomic.Uint64

func beginSavepoint(ctx context.Context, tx *sql.Tx) (savepoint, error) {
	point := savepoint{tx, fmt.Sprint("step_", savepointCount.Add(1))}
	if err := ctx.Err(); err != nil {
		return point, err
	}
	return point, point.exec(ctx, "SAVEPOINT ")
}

// exec ignores the end of the step's context, because the message's transaction can outlive that context and commit.
func (s savepoint) exec(ctx context.Context, command string) error {
	_, err := s.tx.ExecContext(context.WithoutCancel(ctx), command+s.name)
	return err
}

// release keeps the step's writes, unless ctx has ended or the step has ignored a failed statement.
func (s savepoint) release(ctx context.Context) error {
	err := ctx.Err()
	if err == nil {
		err = s.exec(ctx, "RELEASE SAVEPOINT ")
	}
	if err != nil {
		return s.rollbackAfter(ctx, err)
	}
	return nil
}

// rollbackAfter undoes the step and returns cause. It wraps cause only if the rollback has more to report.
func (s savepoint) rollbackAfter(ctx context.Context, cause error) error {
	if err := s.rollback(ctx); err != nil {
		return errors.Join(cause, err)
	}
	return cause
}

// rollback undoes the step's writes. If it cannot, it rolls back the whole transaction, so that the message fails.
func (s savepoint) rollback(ctx context.Context) error {
	// Under middleware.Groups a statement waits only briefly for a lock, so the step might succeed in a transaction of
	// its own. Alone has the message run again in one, even if the handler ignores this error.
	errAlone := deduplicator.Alone(ctx)
	if err := cmp.Or(s.exec(ctx, "ROLLBACK TO SAVEPOINT "), s.exec(ctx, "RELEASE SAVEPOINT ")); err != nil {
		_ = s.tx.Rollback() // The store notices that the transaction has ended.
		return fmt.Errorf("undo the step: %w", err)
	}
	return errAlone
}
