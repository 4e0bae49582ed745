package sqldb

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// ErrLocked is in the error of an [OutwaitLocks] that has given up on a lock.
var ErrLocked = errors.New("another transaction keeps a table locked")

// retryPatience is how long [OutwaitLocks] retries after an error that it does not outwait.
const retryPatience = 30 * time.Second

type impatientKey struct{}

// Impatient returns a context in which [OutwaitLocks] gives up on a lock after 30 seconds. It is for commands, whose
// context has no deadline, and which a script may be waiting for.
func Impatient(ctx context.Context) context.Context {
	return context.WithValue(ctx, impatientKey{}, true)
}

// OutwaitLocks repeats do until ctx ends, while isLock says that its error stems from a lock. So do waits for a backup
// or a migration as it would on a connection without a timeout. Pass [AnyTimeout] for statements that only a lock can
// make slow, and otherwise [Locked]: a slow statement would meet its timeout for ever.
//
// Other transient errors are retried for 30 seconds. So are SQLite's locks, which the caller itself may hold.
func OutwaitLocks(ctx context.Context, d Dialect, isLock func(error) bool, do func() error) error {
	isPatient := d != SQLite && ctx.Value(impatientKey{}) == nil
	pauses, since, hasMetLock := Pauses(), time.Now(), false
	for {
		err := do()
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return interrupted(ctx, err, hasMetLock)
		}
		isLocked := isLock(err)
		hasMetLock = hasMetLock || isLocked
		switch isOverdue := time.Since(since) > retryPatience; {
		case isLocked && isPatient:
			since = time.Now()
		case isLocked && isOverdue:
			return fmt.Errorf("%w: %w", err, ErrLocked)
		case !isLocked && (isOverdue || !Transient(err)):
			return err
		}
		if !async.Pause(ctx, pauses.NextBackOff()) {
			return interrupted(ctx, err, hasMetLock)
		}
	}
}

// interrupted explains the last error of a wait whose context has ended. Only a timeout of the server proves a lock.
func interrupted(ctx context.Context, err error, hasMetLock bool) error {
	if !errors.Is(err, ctx.Err()) {
		err = fmt.Errorf("%w: %w", err, ctx.Err())
	}
	if hasMetLock {
		return fmt.Errorf("%w: %w", err, ErrLocked)
	}
	return fmt.Errorf("%w: the database is slow, or %w", err, ErrLocked)
}

// CheckLastStatement returns [ErrLocked] if the last statement of tx has met one of MySQL's lock timeouts.
func CheckLastStatement(ctx context.Context, tx *sql.Tx) error {
	rows, err := tx.QueryContext(ctx, "SHOW ERRORS")
	return EachRow(rows, err, func() error {
		var number uint16
		if err := rows.Scan(new(string), &number, new(string)); err != nil || number != mysqlLockWaitTimeout {
			return err
		}
		return ErrLocked
	})
}
