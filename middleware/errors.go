package middleware

import "github.com/watermillidempotent/watermill-idempotent/internal/executor"

// Permanent marks err as one that a retry cannot fix, such as a payload that cannot be decoded. The message is held
// at once and waits for an operator. Handlers and middlewares can return it. Permanent(nil) is nil.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &permanentError{err}
}

type permanentError struct{ err error }

func (e *permanentError) Error() string { return e.err.Error() }
func (e *permanentError) Unwrap() error { return e.err }

// Permanent lets packages that don't import this one see the mark, and set it on errors of
// their own, as package ledger does.
func (e *permanentError) Permanent() bool { return true }

// PanicError is a panic of a handler, a middleware or an option's function. Its field Value is what was passed to
// panic, and Stack is as [runtime/debug.Stack] returns it. Unwrap returns Value if that is an error.
type PanicError = executor.PanicError
