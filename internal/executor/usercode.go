package executor

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Panic is a middleware.PanicError.
type Panic interface {
	error
	PanicStack() []byte
}

// ErrGoexit stands for user code that called runtime.Goexit.
var ErrGoexit = errors.New("middleware: the handler has ended its goroutine")

var errAbandoned = errors.New("middleware: the handler ignores that its context has ended, and was abandoned")

// Recover turns a panic into an error, and replaces an error whose methods panic, such as a nil pointer in an error
// interface. Defer it directly in every function that calls user code.
func (e *Executor) Recover(err *error) {
	if value := recover(); value != nil {
		*err = e.Policy.NewPanic(value, debug.Stack())
	}
	if *err != nil {
		*err = usable(*err)
	}
}

// usable calls every method that the engine will call on err and on what it wraps.
func usable(err error) (checked error) {
	defer func() {
		if value := recover(); value != nil {
			checked = fmt.Errorf("middleware: an error of type %T panics when it is used; is it a nil pointer? %v", err, value)
		}
	}()
	newFailure(handlerReason(err), err)
	sqldb.Transient(err)
	return err
}

func call[T any](e *Executor, userFunc func(*message.Message) (T, error), msg *message.Message) (_ T, err error) {
	defer e.Recover(&err)
	return userFunc(msg)
}

// supervise runs user code on a goroutine of its own, so that the caller survives a panic, a Goexit and a hang.
// When ctx has been done for the grace period it returns errAbandoned, and run may still be running.
func (e *Executor) supervise(ctx context.Context, run func() error) error {
	return e.superviseUntil(ctx.Done(), nil, run)
}

// superviseUntil is supervise with a grace period that begins when either channel is closed.
func (e *Executor) superviseUntil(ended, alsoEnded <-chan struct{}, run func() error) error {
	done := make(chan error, 1)
	go func() {
		err := ErrGoexit
		defer func() { done <- err }()
		defer e.Recover(&err)
		async.GrowStack()
		err = run()
	}()
	select {
	case err := <-done:
		return err
	case <-ended:
	case <-alsoEnded:
	}
	select {
	case err := <-done:
		return err
	case <-time.After(e.Grace):
		return errAbandoned
	}
}
