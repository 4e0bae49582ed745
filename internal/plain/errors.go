package plain

import (
	"context"
	"errors"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
)

// permanentError is a failure that a retry cannot fix.
type permanentError struct {
	error
	reason heldstore.Reason
}

func (e *permanentError) Unwrap() error   { return e.error }
func (e *permanentError) Permanent() bool { return true }

// blamelessError says nothing about its message: any other message would have got it too.
type blamelessError struct{ error }

func (e *blamelessError) Unwrap() error { return e.error }

// errorOf returns a failure as the Router's middlewares get it. An ordinary error stays as the handler returned it.
func errorOf(failure *executor.Failure) error {
	if _, marked := errors.AsType[*permanentError](failure.Err); marked || failure.Reason.Retried() {
		return failure.Err
	}
	return &permanentError{error: failure.Err, reason: failure.Reason}
}

// refuse returns the error for a set-up that could lose or double effects.
func (c *Common) refuse(problem string) error {
	return &blamelessError{fmt.Errorf("%w: middleware.%s: %s", core.ErrInvalidOption, c.Name, problem)}
}

// IsPermanent is middleware.IsPermanent.
func IsPermanent(err error) bool { return executor.IsMarkedPermanent(err) }

// IsPoison is middleware.IsPoison.
func IsPoison(err error) bool {
	if _, blameless := errors.AsType[*blamelessError](err); blameless || err == nil {
		return false
	}
	if IsPermanent(err) {
		return true
	}
	// Watermill's Retry replaces the last error, which may be that of an outage, by the bare error of its context.
	gaveUp := err == context.DeadlineExceeded //nolint:errorlint // A handler's timeout is wrapped.
	return !gaveUp && !errors.Is(err, context.Canceled) && !errors.Is(err, core.ErrUnavailable)
}
