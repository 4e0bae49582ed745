package ledger

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// row is what is stored of an effect.
type row struct {
	state     string
	token     string
	leased    bool
	arguments []byte
	result    []byte
	reason    sql.NullString // an error; of a success: why its result is lost
	age       time.Duration  // since the first attempt that may have had an effect
}

// outcome is what is recorded of a call.
type outcome struct {
	state  string
	result []byte
	reason string // as of row
}

func (e *execution) read(ctx context.Context) (r row, err error) {
	ctx, cancel := context.WithTimeout(ctx, statementLimit)
	defer cancel()
	err = sqldb.Retry(ctx, statementLimit, func() error {
		var age int64
		err := e.db.QueryRowContext(ctx, e.queries.read, e.key).Scan(&r.state, &r.token, &r.leased, &r.arguments, &r.result, &r.reason, &age)
		r.age = time.Duration(age) * time.Microsecond
		return sqldb.Confirmed(ctx, err)
	})
	return r, err
}

// take makes the effect, still as it was read, this execution's own.
func (e *execution) take(ctx context.Context, r row, state string) (bool, error) {
	e.foreign.load(r.result)
	attempt := 0
	if state == stateStarted {
		attempt = 1
	}
	return e.exec(ctx, e.queries.take, state, e.token, attempt, e.key, r.token, r.state)
}

// finish records how the effect ended, and tries for a while: after that, the outcome is kept
// in [lateOutcomes].
func (e *execution) finish(ctx context.Context, o outcome) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), e.finishLimit)
	defer cancel()
	for pauses := sqldb.Pauses(); ; {
		finished, err := e.finishOnce(ctx, o)
		if finished {
			return nil
		}
		if err == nil { // an attempt before this one has done it and the answer was lost, or it is another's
			r, readErr := e.read(ctx)
			switch {
			case readErr == nil && r.token == e.token && r.state == o.state:
				return nil
			case readErr == nil, errors.Is(readErr, sql.ErrNoRows):
				return e.fenced()
			}
			err = readErr
		}
		if !async.Pause(ctx, pauses.NextBackOff()) {
			e.late.add(e, o)
			return e.error(deduplicator.ErrUnavailable, false, "can't record that it is %s: %v", o.state, err)
		}
	}
}

func (e *execution) finishOnce(ctx context.Context, o outcome) (bool, error) {
	if o.state == stateUnknown {
		o.result = e.foreign.stored()
	}
	return e.exec(ctx, e.queries.finish, o.state, o.result, sql.NullString{String: text.Cut(o.reason), Valid: o.reason != ""}, e.key, e.token)
}

// notStarted says that the ledger failed before the call. What it may have written all the same
// is taken back, now or when the database is back.
func (e *execution) notStarted(ctx context.Context, cause error) error {
	undo, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	o := outcome{state: e.without}
	if _, err := e.finishOnce(undo, o); err != nil {
		e.late.add(e, o)
	}
	return e.unavailable(ctx, cause)
}
