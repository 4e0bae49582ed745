// Package plain is the engine of the plain middlewares. It runs one message through the executor, without scheduler,
// heartbeats or held messages, uses only Watermill's public API, and leaves errors to the Router.
package plain

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// Common is what all plain middlewares are configured with.
type Common struct {
	// Name is the public constructor, for errors.
	Name string

	// Handlers are the names of the handlers that the middleware applies to. If it is empty, it applies to all that
	// can have effects.
	Handlers []string

	// Except are the names of handlers that it does not apply to.
	Except []string

	Logger watermill.LoggerAdapter
}

func (c *Common) covers(handler string) bool {
	if len(c.Handlers) > 0 {
		return slices.Contains(c.Handlers, handler)
	}
	return !routerbind.HasForwarderName(handler) && !slices.Contains(c.Except, handler)
}

// skips reports whether a middleware leaves next as it is, so that the middleware before it sees that function too.
func (c *Common) skips(next message.HandlerFunc) bool {
	return len(c.Handlers) == 0 && routerbind.IsForwarder(next)
}

// identity recognizes a message in a context that it has passed. A context alone does not tell, since GoChannel can
// hand it on to another handler, and neither does a pointer, since middlewares may copy the message.
type identity struct{ handler, uuid string }

func identityOf(msg *message.Message) identity {
	return identity{handler: message.HandlerNameFromCtx(msg.Context()), uuid: msg.UUID}
}

func routeOf(ctx context.Context) routerbind.Route {
	return routerbind.Route{
		Handler:    message.HandlerNameFromCtx(ctx),
		Subscriber: message.SubscriberNameFromCtx(ctx), SubscribeTopic: message.SubscribeTopicFromCtx(ctx),
		Publisher: message.PublisherNameFromCtx(ctx), PublishTopic: message.PublishTopicFromCtx(ctx),
	}
}

// lazyMap creates each value at its first use. A middleware learns its handlers only from their messages.
type lazyMap[K comparable, V any] struct {
	mu     sync.RWMutex
	values map[K]*V
}

func (m *lazyMap[K, V]) get(key K, create func(K) *V) *V {
	m.mu.RLock()
	value := m.values[key]
	m.mu.RUnlock()
	if value != nil {
		return value
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.values == nil {
		m.values = map[K]*V{}
	}
	if m.values[key] == nil {
		m.values[key] = create(key)
	}
	return m.values[key]
}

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

// Set-ups that are refused, each with its remedy.
const (
	problemNoName = "the message has no handler name, under which its key and version are stored: " +
		"add the handler to a Router with a name that is not empty"
	problemPlugin = "the plugin middleware.Deduplicate protects this handler already: " +
		"remove the middleware, or give each its own handlers with middleware.Handlers"
	problemAcked = "the message was acked before its effect, so a crash or an outage loses it: " +
		"remove Watermill's InstantAck, or the middleware that acks"
	problemInside = "Watermill's %s would run inside the transaction, where it can commit half an effect or two: " +
		"add it first; middlewares of a router and of its handlers run in the order in which they were added"
	problemTwoKeys = "the handler has this middleware twice: add it to the router or to the handler, not to both"
	problemOrder   = "it runs inside the transaction of NewStaleRejection, which would commit without the key: " +
		"add NewDeduplication first"
	problemTwoVersions = "the handler compares versions twice, which would drop every event as stale: " +
		"keep one NewStaleRejection or RejectStale"
	problemTwoStores = "its store is not that of NewDeduplication, whose transaction it joins: give both the same store"
	problemNoOutbox  = "the handler has returned messages, which are lost if their publish fails after the commit: " +
		"add the option middleware.Outbox"
	problemLaneInside = "it runs inside a transaction, and would release its lane before the commit: " +
		"add it before NewDeduplication and NewStaleRejection"
	problemTwoLanes = "the handler has this middleware twice, and would wait for itself: " +
		"add it to the router or to the handler, not to both"
)

// Watermill's Timeout leaves its cancelled context on the message. Unless a Retry around it resets the context, every
// later attempt is interrupted, and that error would hide the failure from the log and from a PoisonQueue.

type lastFailureKey struct{ msg *message.Message }

func rememberFailure(msg *message.Message, err error) {
	if _, hasTimeout := msg.Context().Deadline(); hasTimeout {
		msg.SetContext(context.WithValue(msg.Context(), lastFailureKey{msg}, err))
	}
}

// expiredRetry returns the previous failure of a message that is retried with a context that has ended, or nil.
func expiredRetry(msg *message.Message) error {
	if msg.Context().Err() == nil {
		return nil
	}
	last, ok := msg.Context().Value(lastFailureKey{msg}).(error)
	if !ok {
		return nil
	}
	return fmt.Errorf("middleware: a Retry before a Timeout needs ResetContextOnRetry; the attempt before failed: %w", last)
}
