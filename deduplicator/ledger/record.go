package ledger

import (
	"context"
	"database/sql"
	"errors"
	"strconv"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// row is an effect's row in the table external_effects.
type row struct {
	state     string
	token     string
	leased    bool
	arguments []byte
	result    []byte
	reason    sql.NullString // the call's error or, after a success, why the result could not be stored
	age       time.Duration  // since the first attempt that may have had an effect
}

// outcome is what is recorded of a call.
type outcome struct {
	state  string
	result []byte
	reason string // see row.reason
}

// insert records that the call starts. It reports false if the effect has a row already.
func (e *execution) insert(ctx context.Context) (bool, error) {
	handler, message := sqldb.EncodeKey(e.id.handler), sqldb.EncodeKey(e.id.message)
	return escapingIfRefused(e.id.name, func(name string) (bool, error) {
		return e.exec(ctx, e.queries.insert, e.key, handler, message, sqldb.EncodeKey(name), e.token, e.arguments.hash())
	})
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

// take acquires the effect's lease for this execution, and sets its state. It reports false if the row has changed since
// r was read, or is still leased.
func (e *execution) take(ctx context.Context, r row, state string) (bool, error) {
	e.foreign.load(r.result)
	attempt := 0
	if state == stateStarted {
		attempt = 1
	}
	return e.exec(ctx, e.queries.take, state, e.token, attempt, e.key, r.token, r.state)
}

// recordOutcome records the outcome that find returns, or an unknown one if find panics or ends its goroutine. All of the
// user's code must run within find, including the methods of its error and its result. A panic outside would leave the
// effect leased, and the next attempt would have to wait for that lease to expire.
func (e *execution) recordOutcome(ctx context.Context, find func() outcome) (o outcome, err error) {
	o = outcome{state: stateUnknown, reason: "the call panicked"}
	defer func() { err = e.finish(ctx, o) }()
	return find(), nil
}

// finish records the call's outcome, and retries for up to finishLimit. After that, it leaves the outcome to
// [lateOutcomes] and returns an error.
func (e *execution) finish(ctx context.Context, o outcome) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), e.finishLimit)
	defer cancel()
	for pauses := sqldb.Pauses(); ; {
		finished, err := e.finishOnce(ctx, o)
		if finished {
			return nil
		}
		if err == nil {
			// No row has changed. Either an earlier try has succeeded and its response was lost, or another execution has
			// taken the effect over.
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
	return escapingIfRefused(text.Cut(o.reason), func(reason string) (bool, error) {
		return e.exec(ctx, e.queries.finish, o.state, o.result, sql.NullString{String: reason, Valid: reason != ""}, e.key, e.token)
	})
}

// escapingIfRefused writes a text that only people read. If the database's encoding lacks one of its characters, it
// writes the text again in ASCII, with escapes such as \u20ac.
func escapingIfRefused(value string, write func(value string) (bool, error)) (changed bool, err error) {
	if changed, err = write(value); !sqldb.Unstorable(err) {
		return changed, err
	}
	quoted := strconv.QuoteToASCII(value)
	return write(quoted[1 : len(quoted)-1])
}

// notStarted returns the error for a ledger statement that failed before the call. That statement may still have marked
// the effect as started, so notStarted resets the state, now or when the database is back.
func (e *execution) notStarted(ctx context.Context, cause error) error {
	undo, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	o := outcome{state: e.without}
	if _, err := e.finishOnce(undo, o); err != nil {
		e.late.add(e, o)
	}
	return e.unavailable(ctx, cause)
}
