package plain

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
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

	Warnings quiet.Once // The problems with the set-up that have been logged.
}

// Warn logs a problem with the set-up once. Handler is empty for a problem of the store.
func (c *Common) Warn(handler, warning string) {
	if c.Warnings.First(handler + warning) {
		c.Logger.Error("Check the set-up", errors.New(warning), watermill.LogFields{"handler": handler})
	}
}

// LogProtection writes a handler's first log line, with the context of its first message.
func (c *Common) LogProtection(ctx context.Context, protection executor.Protection) {
	route := RouteOf(ctx)
	if !protection.IsConcurrent && route.Subscriber == "amqpshard.WatermillSubscriber" && prefetch.PositionFrom(ctx) == nil {
		protection.Limit(1, "a queue without shards: see amqpshard.WithConsistentHash")
	}
	protection.Log(c.Logger, route)
}

// Selects reports whether the options Handlers and ExceptHandlers include a handler.
func (c *Common) Selects(handler string) bool {
	if len(c.Handlers) > 0 {
		return slices.Contains(c.Handlers, handler)
	}
	return !slices.Contains(c.Except, handler)
}

// Covers is like [Common.Selects], but excludes Watermill's Forwarder and Requeuer unless Handlers names them.
func (c *Common) Covers(handler string) bool {
	return c.Selects(handler) && (len(c.Handlers) > 0 || !routerbind.HasForwarderName(handler))
}

// Skips reports whether next is a Forwarder that the middleware leaves unwrapped. The preceding middleware can then
// recognize the Forwarder too.
func (c *Common) Skips(next message.HandlerFunc) bool {
	return len(c.Handlers) == 0 && routerbind.IsForwarder(next)
}

// Identity says which message and handler a context value belongs to. Finding the value is no proof, since GoChannel can
// hand a context on to another handler. The message's pointer would not do, since middlewares may copy the message.
type Identity struct{ Handler, UUID string }

// IdentityOf returns the identity of msg in the handler that its context names.
func IdentityOf(msg *message.Message) Identity {
	return Identity{Handler: message.HandlerNameFromCtx(msg.Context()), UUID: msg.UUID}
}

// CallKey is the context key of a [Call].
type CallKey struct{}

// Call is a message's attempt in deduplication or stale rejection. Each part of a split message has its own.
type Call interface {
	// Encloses reports whether msg is being handled in the call's transaction.
	Encloses(msg *message.Message) bool
}

// IsInTransaction reports whether msg is being handled in the transaction of deduplication or stale rejection.
func IsInTransaction(msg *message.Message) bool {
	c, ok := msg.Context().Value(CallKey{}).(Call)
	return ok && c.Encloses(msg)
}

// RouteOf returns the route of the handler that ctx names.
func RouteOf(ctx context.Context) routerbind.Route {
	return routerbind.Route{
		Handler:    message.HandlerNameFromCtx(ctx),
		Subscriber: message.SubscriberNameFromCtx(ctx), SubscribeTopic: message.SubscribeTopicFromCtx(ctx),
		Publisher: message.PublisherNameFromCtx(ctx), PublishTopic: message.PublishTopicFromCtx(ctx),
	}
}

// LazyMap creates each value at its first use. A middleware learns its handlers only from their messages.
type LazyMap[K comparable, V any] struct {
	mu     sync.RWMutex
	values map[K]*V
}

// Get returns the value of key, which it creates if it is missing.
func (m *LazyMap[K, V]) Get(key K, create func(K) *V) *V {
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

// RefusalPause delays each refusal but the first, because a broker redelivers a nacked message at once.
const RefusalPause = time.Second

// Refuse returns the error for a set-up that could lose or double effects.
func (c *Common) Refuse(problem string) error { return c.RefuseWithPause(problem, RefusalPause) }

// RefuseWithPause is like [Common.Refuse], with another pause.
func (c *Common) RefuseWithPause(problem string, pause time.Duration) error {
	err := fmt.Errorf("%w: middleware.%s: %s", core.ErrInvalidOption, c.Name, problem)
	return &blamelessError{error: err, pause: pause}
}

// Finish is the last step of each middleware. It tells this module's subscribers whether err is the message's fault.
// Only then may the nack count towards a broker's delivery limit.
func (c *Common) Finish(msg *message.Message, err error) {
	if err == nil {
		return
	}
	reportFault(msg, err)
	if t := TryOf(msg.Context()); t != nil && !IsInTransaction(msg) {
		t.OtherErr.CompareAndSwap(nil, new(err))
		if IsPoison(err) {
			t.ownErr.CompareAndSwap(nil, new(err))
		}
	}
	c.pace(msg, err)
}

// pace logs the refusal of an unsafe set-up the first time, and pauses each later time. A refusal inside a transaction
// is left to the middleware that began the transaction, so that no pause holds a connection.
func (c *Common) pace(msg *message.Message, err error) {
	refusal, ok := errors.AsType[*blamelessError](err)
	if !ok || refusal.pause == 0 || IsInTransaction(msg) {
		return
	}
	delay := refusal.pause
	refusal.pause = 0
	if !refusal.isLogged && c.Warnings.First(refusal.Error()) {
		c.Logger.Error("Check the set-up", refusal, watermill.LogFields{"handler": message.HandlerNameFromCtx(msg.Context())})
	} else if !IsAcked(msg) && TryOf(msg.Context()) == nil {
		// Only pause outside failure handling, which makes its own pauses.
		async.Pause(msg.Context(), delay)
	}
}

// HintOrderOfCalls ends each refusal of a wrong order. A router's middleware looks as if it came before a handler's, but
// it does so only if it was added earlier.
const HintOrderOfCalls = "; middlewares of a router and of its handlers run in the order in which they were added, " +
	"so call the router's AddMiddleware before a handler's"

// Set-ups that several middlewares refuse, each with its remedy.
const (
	ProblemPlugin = "the plugin middleware.Deduplicate protects this handler already: " +
		"remove the middleware, or give each its own handlers with middleware.Handlers"
	ProblemAcked = "the message was acked before its effect, so a crash or an outage loses it: " +
		"remove Watermill's InstantAck, or the middleware that acks"
	ProblemAddedTwice = "the handler has this middleware twice: add it to the router or to the handler, not to both"
)

// ProblemPoisonReader refuses a handler for which [Common.ReadsPoisonTopic] is true.
const ProblemPoisonReader = "the handler reads the poison topic behind this library's middlewares, which drop an event's " +
	"second dead letter as a duplicate or as stale, and let one without a key or an entity wait for ever: " +
	"pass its name to middleware.ExceptHandlers for each of them; if you intend this, list it and every other protected " +
	"handler in middleware.Handlers"

// ReadsPoisonTopic reports whether the handler reads the poison topic behind this middleware, although the option Handlers
// does not name it, which would show intent.
func (c *Common) ReadsPoisonTopic(ctx context.Context) bool {
	return len(c.Handlers) == 0 && executor.ReadsPoisonTopic(ctx)
}
