package executor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
)

var (
	errCalledTwice = errors.New("middleware: a middleware of InTransaction has called the handler twice, which would " +
		"double its effects; add it to the router instead")
	errNotFinished = errors.New("the handler has panicked or is still running")
	errContextLost = errors.New("middleware: a middleware of InTransaction has replaced the message's context; " +
		"derive the new one from msg.Context()")
)

// InTransaction chains middlewares so that none of them can make a failed or repeated call commit.
func InTransaction(middlewares []message.HandlerMiddleware) message.HandlerMiddleware {
	return func(handler message.HandlerFunc) message.HandlerFunc {
		for _, middleware := range slices.Backward(middlewares) {
			handler = audited(middleware, handler)
		}
		return handler
	}
}

// audit records what one middleware has done with the handler that it wraps.
type audit struct {
	calls  atomic.Int32
	result atomic.Pointer[error] // Nil until the first call has returned.
}

func audited(middleware message.HandlerMiddleware, next message.HandlerFunc) message.HandlerFunc {
	key := new(audit) // Each layer has its own context key.
	wrapped := middleware(func(msg *message.Message) ([]*message.Message, error) {
		a, ok := msg.Context().Value(key).(*audit)
		if !ok {
			return nil, errContextLost
		}
		if a.calls.Add(1) > 1 {
			return nil, errCalledTwice
		}
		outputs, err := next(msg)
		a.result.Store(&err)
		return outputs, err
	})
	return func(msg *message.Message) ([]*message.Message, error) {
		a := new(audit)
		msg.SetContext(context.WithValue(msg.Context(), key, a))
		outputs, err := wrapped(msg)

		calls, inner := a.calls.Load(), errNotFinished
		if result := a.result.Load(); result != nil {
			inner = *result
		}
		switch {
		case calls > 1:
			return nil, errors.Join(inner, errCalledTwice)
		case calls == 1 && inner != nil && err == nil:
			return nil, fmt.Errorf("middleware: a middleware of InTransaction has swallowed an error: %w", inner)
		}
		return outputs, err
	}
}
