package ledger

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Do runs an effect of the message that ctx belongs to. If it took place at an earlier attempt,
// Do returns the result of that time and does not call.
//
// Call makes the request. It gets the idempotency key, see [KeyFor], and should pass ctx on,
// give the request a timeout and leave the handler's transaction alone. An http.Client with a
// [Transport] does the rest. What it returns decides how it goes on:
//
//   - A result, which is stored as JSON, up to 1 MiB: it took place.
//   - An error that wraps [ErrNotDone]: it did not, and is called again.
//   - An error that is marked by middleware.Permanent: it never will. Do returns [ErrFailed],
//     now and later.
//   - Another error, or a panic: nobody knows. The [Effect] says what to do.
//
// Args is what the effect is about, such as the amount. It is compared at every attempt, so that
// two payments of one message are not taken for one: see [Effect.Part]. Pass only what comes from
// the message and never changes, or nil.
//
// Return Do's errors from the handler: they tell package middleware whether to try the message
// again, to wait, or to hold it until a person decides. What Do knows is durable even if the
// handler's transaction is rolled back. Run effects before the handler's statements: the
// transaction is open during the call, with all its locks.
//
// Do panics where KeyFor does.
func Do[T any](ctx context.Context, l *Ledger, effect Effect, args any, call func(ctx context.Context, key string) (T, error)) (T, error) {
	var result T
	if err := deduplicator.Alone(ctx); err != nil {
		return result, err
	}
	id := identify(ctx, effect.name)
	e := &execution{Ledger: l, effect: effect, id: id, key: id.key(), token: newToken(), without: statePlanned}
	encoded, err := json.Marshal(args)
	if err != nil {
		return result, e.error(nil, true, "arguments: %v", err)
	}
	arguments := sha256.Sum256(encoded)
	e.arguments = arguments[:]
	encoded, err = e.run(ctx, func(ctx context.Context) (any, error) { return call(ctx, e.key) })
	if err != nil {
		return result, err
	}
	if err := json.Unmarshal(encoded, &result); err != nil {
		return result, e.error(nil, true, "it took place, but its result is not a %T: %v", result, err)
	}
	return result, nil
}

func newToken() string { return rand.Text() }

// execution is one Do.
type execution struct {
	*Ledger
	effect    Effect
	id        identity
	key       string
	token     string // of this execution alone
	arguments []byte // their hash
	without   string // the state without this execution's call: planned, or unknown for a repetition

	sent atomic.Bool // a Transport may have sent a request that changes something
}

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

func succeeded(result any) outcome {
	encoded, err := json.Marshal(result)
	switch {
	case err != nil:
		return outcome{state: stateSucceeded, reason: err.Error()}
	case len(encoded) > maxResult:
		return outcome{state: stateSucceeded, reason: fmt.Sprintf("%d bytes as JSON, must be up to %d", len(encoded), maxResult)}
	}
	return outcome{state: stateSucceeded, result: encoded}
}

// failed returns what follows from a call's error.
func (e *execution) failed(err error) outcome {
	var own *effectError // of a Do inside the call: it says nothing about this effect
	var marked interface{ Permanent() bool }
	state := stateUnknown
	switch {
	case errors.As(err, &own):
	case errors.Is(err, ErrNotDone):
		state = e.without
	case errors.As(err, &marked) && marked.Permanent() && e.without == statePlanned:
		state = stateFailed
	}
	return outcome{state: state, reason: err.Error()}
}

// maxTurns bounds how often an execution looks again because others were faster.
const maxTurns = 10

// run returns the encoded result.
func (e *execution) run(ctx context.Context, call func(context.Context) (any, error)) ([]byte, error) {
	if err := e.useLegacyKey(ctx); err != nil {
		return nil, e.unavailable(ctx, err)
	}
	since := time.Now()
	mine, err := e.exec(ctx, e.queries.insert,
		e.key, sqldb.EncodeKey(e.id.handler), sqldb.EncodeKey(e.id.message), sqldb.EncodeKey(e.id.name), e.token, e.arguments)
	if err != nil {
		return nil, e.notStarted(ctx, err)
	}
	for range maxTurns {
		if mine {
			return e.call(ctx, since, call)
		}
		r, err := e.read(ctx)
		if err != nil {
			return nil, e.unavailable(ctx, err)
		}
		if string(r.arguments) != string(e.arguments) {
			return nil, e.error(nil, true, "it was run with other arguments before; pass only what comes from the message, and use Part for what is another effect")
		}
		switch {
		case r.state == stateSucceeded, r.state == stateFailed:
			return e.settled(outcome{r.state, r.result, r.reason.String})
		case r.leased:
			return nil, e.error(deduplicator.ErrUnavailable, false, "it is in progress elsewhere")
		case r.state != statePlanned && e.effect.ask != nil:
			if err := e.ask(ctx, r); err != nil {
				return nil, err
			}
			continue
		case r.state != statePlanned && e.effect.window == 0:
			return nil, e.unknown(true, r.reason.String)
		case r.state != statePlanned && r.age+e.lease > e.effect.window:
			return nil, e.unknown(true, fmt.Sprintf("first tried %v ago, and the provider knows the key for %v", r.age.Round(time.Second), e.effect.window))
		}
		e.without = statePlanned
		if r.state != statePlanned {
			e.without = stateUnknown // an earlier call may have had an effect, whatever becomes of this one
		}
		since = time.Now()
		if mine, err = e.take(ctx, r, stateStarted); err != nil {
			return nil, e.notStarted(ctx, err)
		}
	}
	return nil, e.error(deduplicator.ErrUnavailable, false, "it is in progress elsewhere")
}

// settled returns what Do does about an outcome, the same now and later.
func (e *execution) settled(o outcome) ([]byte, error) {
	switch {
	case o.state == stateFailed:
		return nil, e.error(ErrFailed, true, "it has failed for good: %s", text.Cut(o.reason))
	case o.reason != "":
		return nil, e.error(nil, true, "it took place, but its result is lost: %s", text.Cut(o.reason))
	}
	return o.result, nil
}

func (e *execution) unknown(final bool, reason string) error {
	reason = cmp.Or(reason, "the process died")
	return e.error(errUnknown, final, "nobody knows whether it took place: %s", text.Cut(reason))
}

// ask takes the effect, so that others wait, and records what the provider says.
func (e *execution) ask(ctx context.Context, r row) error {
	taken, err := e.take(ctx, r, stateUnknown)
	if err != nil {
		return e.unavailable(ctx, err)
	}
	if !taken {
		return nil
	}
	var result any
	var done bool
	var asked error
	e.hold(ctx, nil, func(ctx context.Context) { result, done, asked = e.effect.ask(ctx, e.key) })
	o := outcome{state: statePlanned}
	switch {
	case asked != nil:
		o = outcome{state: stateUnknown, reason: r.reason.String} // why it is unknown, not why it still is
	case done:
		o = succeeded(result)
	}
	if err := e.finish(ctx, o); err != nil {
		return err
	}
	if asked != nil {
		return e.unknown(false, fmt.Sprintf("%s; the provider was asked: %v", r.reason.String, asked))
	}
	return nil
}

// notStarted says that the ledger failed before the call. What it may have written all the same
// is taken back, if it can be; otherwise the lease ends it.
func (e *execution) notStarted(ctx context.Context, cause error) error {
	undo, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	_, _ = e.finishOnce(undo, outcome{state: e.without})
	return e.unavailable(ctx, cause)
}

func (e *execution) unavailable(ctx context.Context, cause error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	return e.error(deduplicator.ErrUnavailable, false, "the ledger's database is not available: %v", cause)
}

// call calls and records how it ended.
func (e *execution) call(ctx context.Context, since time.Time, do func(context.Context) (any, error)) ([]byte, error) {
	var never error // why it is not called after all
	switch {
	case time.Since(since) >= e.lease:
		never = e.error(deduplicator.ErrUnavailable, false, "the process was paused before the call, and the lease is over")
	case ctx.Err() != nil:
		never = ctx.Err()
	}
	if never != nil {
		if err := e.finish(ctx, outcome{state: e.without}); err != nil {
			return nil, err
		}
		return nil, never
	}
	var value any
	var failure error
	e.hold(ctx, e, func(ctx context.Context) { value, failure = do(ctx) })
	var o outcome
	if failure != nil {
		o = e.failed(failure)
	} else {
		o = succeeded(value)
	}
	if err := e.finish(ctx, o); err != nil {
		return nil, err
	}
	switch o.state {
	case statePlanned:
		return nil, e.error(ErrNotDone, false, "%s", text.Cut(o.reason))
	case stateUnknown:
		return nil, e.unknown(e.effect.ask == nil && e.effect.window == 0, o.reason)
	}
	return e.settled(o)
}

type callKey struct{}

// hold calls do, and renews the lease until do returns. Of is the execution whose request do
// makes, if any, for a Transport. When do panics or ends its goroutine, the effect is unknown.
func (e *execution) hold(ctx context.Context, of *execution, do func(context.Context)) {
	callCtx, cancel := context.WithCancelCause(context.WithValue(ctx, callKey{}, of))
	stop := e.keepLease(ctx, cancel)
	returned := false
	defer func() {
		stop()
		cancel(nil)
		if !returned {
			_ = e.finish(ctx, outcome{state: stateUnknown, reason: "the call panicked"}) // otherwise the lease ends it
		}
	}()
	do(callCtx)
	returned = true
}

// keepLease renews the lease every third of it, and cancels the call when the lease is lost.
// stop waits until it is at rest.
func (e *execution) keepLease(ctx context.Context, cancel context.CancelCauseFunc) (stop func()) {
	return async.Background(context.WithoutCancel(ctx), func(ctx context.Context) { // a call may go on after ctx ends
		for async.Pause(ctx, e.lease/3) { // after an error too: the database may be back in time
			if renewed, err := e.exec(ctx, e.queries.renew, e.key, e.token); err == nil && !renewed {
				cancel(e.fenced())
				return
			}
		}
	})
}

func (e *execution) fenced() error {
	return e.error(deduplicator.ErrUnavailable, false, "this process was away for too long, and another one has taken the effect over")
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
	attempt := 0
	if state == stateStarted {
		attempt = 1
	}
	return e.exec(ctx, e.queries.take, state, e.token, attempt, e.key, r.token, r.state)
}

// finish records how the effect ended, and tries for a while: what is lost here has to be found
// out later.
func (e *execution) finish(ctx context.Context, o outcome) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), statementLimit)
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
			return e.error(deduplicator.ErrUnavailable, false, "can't record that it is %s: %v", o.state, err)
		}
	}
}

func (e *execution) finishOnce(ctx context.Context, o outcome) (bool, error) {
	return e.exec(ctx, e.queries.finish, o.state, o.result, sql.NullString{String: text.Cut(o.reason), Valid: o.reason != ""}, e.key, e.token)
}
