package middleware

import (
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
)

// Permanent marks err as one that a retry cannot fix, such as a payload that cannot be decoded. The message is held
// or poisoned at once and waits for an operator. Handlers and middlewares can return it.
// Permanent(nil) is nil.
//
// If err wraps deduplicator.ErrUnavailable, the plugin still holds the message, but under [NewFailureHandling] it waits.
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

// PanicError is a panic of a handler, a middleware or an option's function.
type PanicError struct {
	Value any
	Stack []byte // as runtime/debug.Stack returns it
}

func newPanic(value any, stack []byte) executor.Panic { return &PanicError{Value: value, Stack: stack} }

func (e *PanicError) Error() string { return fmt.Sprintf("panic: %v", e.Value) }

// Unwrap returns the panic's value if it is an error.
func (e *PanicError) Unwrap() error {
	err, _ := e.Value.(error)
	return err
}

// PanicStack returns Stack, for packages that do not import this one.
func (e *PanicError) PanicStack() []byte { return e.Stack }
