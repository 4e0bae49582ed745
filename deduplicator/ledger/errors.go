package ledger

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

var (
	// ErrNotDone marks the error of a call that certainly had no effect: the provider was not
	// reached, or said "not now". The next attempt calls again, whatever the effect's rule is.
	//
	//	return "", fmt.Errorf("%w: %w", ledger.ErrNotDone, err)
	ErrNotDone = errors.New("the effect did not take place")

	// ErrFailed says that the provider has refused the effect for good, now or at an earlier
	// attempt: the call returned an error that was marked by middleware.Permanent. The ledger remembers that
	// refusal, also for a requeued message. The command "held effects settle" clears it.
	//
	// The error of [Do] keeps only the text of the provider's error, so errors.As and errors.Is do not find that error. A
	// handler that looks for a refusal that way, such as a rejected address, misses it, and the message is poisoned.
	// Recognize the refusal inside the call, and return it as a result. Or mark it as permanent there, and check for
	// ErrFailed after Do. But Do does not return ErrFailed while an earlier attempt's outcome is unknown.
	ErrFailed = errors.New("the effect has failed for good")
)

// effectError is an error of Do. Of its cause it has only the text: that is all there is at the
// next attempt, and what the cause says of another transaction or of itself must not be taken
// for something about this message.
type effectError struct {
	text  string
	kind  error // ErrNotDone, ErrFailed, deduplicator.ErrUnavailable or errUnknown; nil for a mistake
	final bool  // trying again can't help
}

var errUnknown = errors.New("nobody knows whether the effect took place")

func (e *effectError) Error() string { return e.text }
func (e *effectError) Unwrap() error { return e.kind }

// Permanent and EffectUnknown tell package middleware whether to hold the message at once, and
// why.
func (e *effectError) Permanent() bool     { return e.final }
func (e *effectError) EffectUnknown() bool { return e.final && e.kind == errUnknown } //nolint:errorlint // A final error never wraps it.

// error returns an error of this effect.
func (e *execution) error(kind error, final bool, format string, args ...any) *effectError {
	return &effectError{
		text: fmt.Sprintf("ledger: effect %q of message %q, key %s: ", text.Cut(e.effect.name), text.Cut(e.id.message), e.key) + fmt.Sprintf(format, args...),
		kind: kind, final: final,
	}
}

func (e *execution) unavailable(ctx context.Context, cause error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	return e.error(deduplicator.ErrUnavailable, false, "the ledger's database is not available: %v", cause)
}

func (e *execution) unknown(final bool, reason string) *effectError {
	reason = text.Cut(cmp.Or(reason, "the process died"))
	if final {
		reason += "; ask the provider, and run held effects settle"
	}
	return e.error(errUnknown, final, "nobody knows whether it took place: %s", reason)
}

// withAdvice adds what the provider's error says about the next attempt, if there will be one. A message that waits uses
// up no attempts, so mayWait must be false unless the call can safely be repeated any number of times.
func (e *effectError) withAdvice(ctx context.Context, cause error, mayWait bool) error {
	if e.final {
		return e
	}
	// A message that the plugin holds outlasts the outage too, and does not block its shard.
	if mayWait && errors.Is(cause, deduplicator.ErrUnavailable) && !isPermanent(cause) && !txscope.PluginHolds(ctx) {
		e.kind = errors.Join(e.kind, deduplicator.ErrUnavailable)
	}
	var err error = e
	if after, ok := errors.AsType[*errs.RetryAfterError](cause); ok {
		err = &errs.RetryAfterError{Err: err, Delay: after.Delay}
	}
	if rest, ok := errors.AsType[*errs.RestError](cause); ok {
		err = &errs.RestError{Err: err, Duration: rest.Duration}
	}
	return err
}

func isPermanent(err error) bool {
	var marked interface{ Permanent() bool }
	return errors.As(err, &marked) && marked.Permanent()
}
