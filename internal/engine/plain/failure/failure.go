package failure

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain/foreign"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

const (
	problemNotFirst = "it runs inside a transaction, or while NewPartitioning has locked an entity: " +
		"add it before this library's other middlewares" + plain.HintOrderOfCalls
	warnPluginHolds = "NewFailureHandling has no effect, because the plugin retries and holds this handler's messages: " +
		"pass its name to middleware.ExceptHandlers"
	warnLeftover = "NewFailureHandling replaces Watermill's %s, which would multiply attempts or poison healthy " +
		"messages: remove that middleware"
	warnExceptedNack = "NewFailureHandling does not apply to this handler, so watermill-amqp passes its nacks on, and " +
		"RabbitMQ can drop the message, as at a delivery limit: include the handler, or give its queue a " +
		"dead-letter exchange"
	warnDeadlineNack = "NewFailureHandling nacks a waiting message at each deadline, so in a long outage RabbitMQ can drop " +
		"it: add Timeout after NewFailureHandling, and set no AckDeadline for watermill-amqp"
	warnNoDeadline = "NewFailureHandling does not know when this subscriber gives a message up, so a slow message is never " +
		"poisoned: pass the subscriber's AckWaitTimeout to middleware.AckDeadline"
	warnOutputNack = "the Router publishes this handler's returned messages after all middlewares, and nacks if that " +
		"fails, which can make RabbitMQ drop the handled message: use NewDeduplication with middleware.Outbox, or " +
		"publish in the handler"

	// amqpRefusalPause delays the nack of a refused message for most of RabbitMQ's default consumer_timeout.
	// watermill-amqp's subscriber passes every nack on, and RabbitMQ 4 drops a message after 20 nacks.
	amqpRefusalPause = 20 * time.Minute
)

// Handling is the middleware of NewFailureHandling. It keeps a message until the message has succeeded or is in
// the poison queue, and returns an error only if the delivery ends first. It is safe for concurrent use once its fields
// are set.
type Handling struct {
	plain.Common

	Store       *core.Store // It may be nil.
	PoisonQueue PoisonQueue
	Observers   []plain.FailureObserver

	Attempts int
	Backoff  time.Duration // before the second attempt

	// AnyOrder says that no handler needs each entity's order.
	AnyOrder bool

	// Subscriber has the ack deadline, if there is one.
	Subscriber routerbind.Traits

	// Recover is [executor.Executor.Recover].
	Recover func(*error)

	waits          waitList
	missingParents quiet.Rate  // Limits how often each handler logs "Parent row is missing".
	sawOpenBreaker atomic.Bool // See [delivery.hasMetOpenBreaker].
}

// supervised is one handler's chain of middlewares under a [Handling].
type supervised struct {
	*Handling
	next message.HandlerFunc

	chain        plain.Chain
	burst        burst
	firstMessage sync.Once

	letterTurns chan struct{} // It has a value for each further dead letter that may be published now.
}

// Middleware is a [message.HandlerMiddleware].
func (f *Handling) Middleware(next message.HandlerFunc) message.HandlerFunc {
	s := &supervised{Handling: f, next: next, letterTurns: make(chan struct{}, maxDeadLetters)}
	s.chain = plain.Chain{
		PoisonQueue: core.PoisonQueue{Topic: f.PoisonQueue.Topic, Group: f.PoisonQueue.Group},
		HasStore:    f.Store != nil, Attempts: f.Attempts, WarnOfLeftovers: f.warnOfLeftovers,
	}
	for range maxDeadLetters {
		s.letterTurns <- struct{}{}
	}
	return s.handleDelivery
}

func (s *supervised) handleDelivery(msg *message.Message) ([]*message.Message, error) {
	ctx := msg.Context()
	handler, hasPlugin := message.HandlerNameFromCtx(ctx), executor.PluginProtects(ctx)
	if message.SubscribeTopicFromCtx(ctx) == s.PoisonQueue.Topic {
		msg.SetContext(context.WithValue(ctx, executor.PoisonReaderKey{}, handler))
	}
	switch outer := plain.TryOf(ctx); {
	case !s.Selects(handler):
		outputs, err := s.next(msg)
		if isNacked := err != nil && outer == nil && !hasPlugin; isNacked && s.mayDropNacked(ctx) && !plain.IsBeingStopped(ctx) {
			s.Warn(handler, warnExceptedNack)
		}
		return outputs, err
	case routerbind.IsClosedChannelNotice(msg):
		return nil, plain.Interrupted(ctx)
	case outer != nil && outer.Arrived.UUID == msg.UUID:
		return nil, s.refuseMessage(msg, plain.ProblemAddedTwice)
	case plain.IsInTransaction(msg), plain.EnclosingLane(msg) != nil, hasPlugin && ctx.Value(sqldb.TxKey{}) != nil:
		return nil, s.refuseMessage(msg, problemNotFirst)
	case hasPlugin:
		s.Warn(handler, warnPluginHolds)
		return s.next(msg)
	case async.IsClosed(msg.Acked()):
		s.Warn(handler, plain.ProblemAcked)
		return s.next(msg)
	}
	async.GrowStack() // The Router starts a goroutine for each message, and the later middlewares would outgrow its stack.
	place := prefetch.PlaceOf(msg, routerbind.IsOwnSubscriber(message.SubscriberNameFromCtx(ctx)))
	s.firstMessage.Do(func() {
		s.checkSetUp(ctx, handler)
		s.reportLoad(handler, place)
	})
	d := &delivery{supervised: s, Chain: &s.chain, Arrived: msg, Handler: handler, Place: place, pacer: pacer{place: place}}
	outputs, err := d.runWithinDeadline()
	if len(outputs) > 0 && s.mayDropNacked(ctx) {
		s.Warn(handler, warnOutputNack)
	}
	return outputs, err
}

func (s *supervised) checkSetUp(ctx context.Context, handler string) {
	earlier, next := foreign.Callers(), foreign.MiddlewareOf(s.next)
	s.warnOfLeftovers(handler, append(earlier, next))
	s.chain.IsAfterDeduplicator = slices.Contains(earlier, "Deduplicator")
	s.chain.DropsRetries.Store(next == "Deduplicator")
	if s.chain.IsAfterDeduplicator {
		s.Warn(handler, foreign.ProblemDeduplicator)
	}
	if _, hasDeadline := ctx.Deadline(); (hasDeadline || s.Subscriber.AckDeadline > 0) && passesNacksOn(ctx) {
		s.Warn(handler, warnDeadlineNack)
	}
	if routerbind.IsNATSSubscriber(message.SubscriberNameFromCtx(ctx)) && s.Subscriber.AckDeadline == 0 {
		s.Warn(handler, warnNoDeadline)
	}
}

func (f *Handling) reportLoad(handler string, place *prefetch.Place) {
	for _, observer := range f.Observers {
		if watcher, ok := observer.(plain.LoadObserver); ok && place != nil {
			watcher.WatchLoad(handler, place.Load)
		}
	}
}

func (f *Handling) mayDropNacked(ctx context.Context) bool {
	return f.Subscriber.DropsNacked && passesNacksOn(ctx)
}

func passesNacksOn(ctx context.Context) bool {
	return message.SubscriberNameFromCtx(ctx) == routerbind.AMQPSubscriber
}

func (f *Handling) refuseMessage(msg *message.Message, problem string) error {
	pause := plain.RefusalPause
	if ctx := msg.Context(); passesNacksOn(ctx) && !executor.PluginProtects(ctx) {
		pause = amqpRefusalPause
	}
	err := f.RefuseWithPause(problem, pause)
	f.Finish(msg, err)
	return err
}

// warnOfLeftovers warns if the handler still has Watermill's Retry or PoisonQueue. The names are those of
// [foreign.Callers].
func (f *Handling) warnOfLeftovers(handler string, middlewares []string) {
	for _, name := range middlewares {
		if name == "Retry" || name == "PoisonQueue" {
			f.Warn(handler, fmt.Sprintf(warnLeftover, name))
		}
	}
}
