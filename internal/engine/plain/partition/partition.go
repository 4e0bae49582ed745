package partition

import (
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain/foreign"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Partitioning is the partitioning middleware. It is safe for concurrent use once its fields are set.
type Partitioning struct {
	plain.Common
	Entity func(*message.Message) (string, error)
	Lanes  int

	// Concurrency is how many entities of a handler its subscriber is asked to deliver at once, or 0.
	Concurrency int

	// AnyOrder says that a requeued event may be applied after its entity's later ones.
	AnyOrder bool

	// Each handler has its own lanes. Otherwise a handler that publishes to another and waits for the ack could wait for
	// itself.
	handlers plain.LazyMap[string, handlerLanes]
}

type handlerLanes struct {
	locks []chan struct{} // A lane is taken by a send, so its waiters are served in order of arrival.

	// These serve the option Concurrency.
	concurrency prefetch.Concurrency
	entities    entityLocks

	failures  foreign.Failures
	spread    executor.SpreadWatch
	startLine sync.Once
}

const (
	problemLaneInside = "it runs inside a transaction, and would unlock the entity before the commit: " +
		"add it before NewDeduplication and NewStaleRejection" + plain.HintOrderOfCalls
	problemTwoLanes = "the handler has this middleware twice, and would wait for itself: " +
		"add it to the router or to the handler, not to both"

	warnOneAtATime = "NewPartitioning has no effect: watermill-amqp's subscriber delivers one message at a time, and " +
		"spreads an entity's messages over all instances: use amqpshard.WithConsistentHash, NewWatermillPublisher and " +
		"NewWatermillSubscriber (docs/brokers/watermill.md)"
	warnSpread = "events of one entity arrived on several partitions or shards, so NewPartitioning cannot keep their " +
		"order, nor keep two instances from handling them at once: " + executor.SpreadRemedy
)

func (p *Partitioning) newLanes(handler string) *handlerLanes {
	lanes := &handlerLanes{locks: make([]chan struct{}, p.Lanes)}
	lanes.failures.Warn = func(warning string) { p.Warn(handler, warning) }
	lanes.entities.byID = map[string]*entityLock{}
	lanes.concurrency = prefetch.Concurrency{
		Limit: p.Concurrency, Entity: p.Entity, WarnOfNoKey: func() { p.Warn(handler, warnNoKey) },
		Handler: handler, Logger: p.Logger,
	}
	for i := range lanes.locks {
		lanes.locks[i] = make(chan struct{}, 1)
	}
	return lanes
}

// AddTo implements [plain.Partitioner].
func (p *Partitioning) AddTo(protection *executor.Protection, l *plain.Lane) {
	protection.Guards = append(protection.Guards, "partitioning")
	if l.IsConcurrent {
		protection.IsConcurrent = true
		protection.Limit(p.Concurrency, "middleware.Concurrency")
	} else {
		protection.Limit(p.Lanes, "middleware.Lanes")
	}
	if t := plain.TryOf(l); p.Concurrency > 0 && t != nil && t.Place != nil {
		protection.Limit(t.Place.Limits.InFlight, "the messages that all shards deliver at once")
	}
	// With the option Concurrency, askForConcurrency warns instead.
	if p.Concurrency == 0 && message.SubscriberNameFromCtx(l) == routerbind.AMQPSubscriber {
		p.Warn(l.Identity.Handler, warnOneAtATime)
	}
}

// Middleware is a [message.HandlerMiddleware].
func (p *Partitioning) Middleware(next message.HandlerFunc) message.HandlerFunc {
	if p.Skips(next) {
		return next
	}
	wrapped := &partitioned{Partitioning: p, next: next, isLast: routerbind.IsConsumerHandler(next)}
	return func(msg *message.Message) ([]*message.Message, error) {
		outputs, err := wrapped.partitionMessage(msg)
		p.Finish(msg, err)
		return outputs, err
	}
}

// partitioned is a handler function that [Partitioning] has wrapped.
type partitioned struct {
	*Partitioning
	next   message.HandlerFunc
	isLast bool // No middleware follows.
}

func (p *partitioned) partitionMessage(msg *message.Message) ([]*message.Message, error) {
	ctx, identity := msg.Context(), plain.IdentityOf(msg)
	switch outer := plain.EnclosingLane(msg); {
	case !p.Covers(identity.Handler):
		return p.next(msg)
	case executor.PluginProtects(ctx):
		return nil, p.Refuse(plain.ProblemPlugin)
	case plain.IsInTransaction(msg):
		return nil, p.Refuse(problemLaneInside)
	case outer != nil && outer.Owner == p.Partitioning:
		return nil, p.Refuse(problemTwoLanes)
	case p.ReadsPoisonTopic(ctx):
		return nil, p.Refuse(plain.ProblemPoisonReader)
	}
	if err := foreign.BeginAttempt(msg); err != nil {
		return nil, err
	}
	lanes := p.handlers.Get(identity.Handler, p.newLanes)
	t := plain.TryOf(ctx)
	if p.AnyOrder {
		t.NoteAnyOrder()
	}
	isConcurrent := p.askForConcurrency(ctx, t, lanes)
	id, err := envelope.EntityOf(msg, p.Entity)
	if err != nil {
		return nil, p.fail(lanes, msg, "", plain.Permanent(fmt.Errorf("middleware: %w", err), heldstore.NoEntity))
	}
	t.NoteEntity(id)
	if lanes.spread.Note(ctx, id) {
		p.Warn(identity.Handler, warnSpread)
	}
	if t != nil && t.Place != nil && !isOrderedBy(t.Place.Keys, id) {
		p.Warn(identity.Handler, warnOtherEntity)
	}
	return p.runInLane(lanes, msg, &plain.Lane{
		Context: msg.Context(), Owner: p.Partitioning, Identity: identity,
		Entity: plain.Entity{ID: id, Find: p.Entity}, IsConcurrent: isConcurrent,
	})
}

func (p *partitioned) runInLane(lanes *handlerLanes, msg *message.Message, l *plain.Lane) ([]*message.Message, error) {
	ctx, about, locks := l.Context, l.Entity, make([]chan struct{}, 0, 2)
	// Under Concurrency, take no lane. An entity that hangs would block the other entities of its lane, each of which
	// would occupy a place.
	if !l.IsConcurrent {
		locks = append(locks, lanes.locks[ordering.Lane(about.ID, len(lanes.locks))])
	}
	// Lock the entity even if Concurrency is not in effect, because the queue may begin to allow it while this message
	// runs.
	if p.Concurrency > 0 {
		locks = append(locks, lanes.entities.use(about.ID))
		defer lanes.entities.drop(about.ID)
	}
	requested, wasLate := time.Now(), plain.IsLate(msg)
	for _, lock := range locks {
		if !acquire(lock, msg) {
			return nil, lanes.failures.Report(msg, plain.MarkLate(plain.Interrupted(ctx), wasLate))
		}
		defer func() { <-lock }()
	}
	l.Waited = time.Since(requested)
	outputs, err := l.CallWhileLocked(msg, p.next)
	for _, output := range outputs {
		about.Stamp(output, msg)
	}
	switch {
	case err != nil && l.HasTransaction.Load():
		// Repeat the transactional middleware's EndAttempt, because CallWhileLocked has replaced the context that it set.
		foreign.EndAttempt(msg, err)
	case err != nil && plain.IsAcked(msg):
		// Blame the message even if its context has ended: the ack has ended it, and no redelivery follows.
		err = p.fail(lanes, msg, about.ID, &executor.OwnError{Err: err})
	case err != nil:
		err = p.fail(lanes, msg, about.ID, plain.Blame(ctx, err))
	case !l.HasTransaction.Load():
		plain.TryOf(ctx).NoteUnguarded(p.isLast || l.IsExcepted.Load())
		lanes.failures.CheckCallers(ctx)
		lanes.startLine.Do(func() {
			for _, warning := range plain.RouteOf(ctx).Warnings() {
				lanes.failures.Warn(warning)
			}
			var protection executor.Protection
			p.AddTo(&protection, l)
			p.LogProtection(ctx, protection)
		})
	}
	return outputs, err
}

// fail logs and reports a failure that neither deduplication nor stale rejection has seen.
func (p *Partitioning) fail(lanes *handlerLanes, msg *message.Message, entity string, err error) error {
	lanes.failures.CheckCallers(msg.Context())
	if route := plain.RouteOf(msg.Context()); plain.IsPoison(err) {
		fields := watermill.LogFields{
			"handler": route.Handler, "topic": route.SubscribeTopic, "message_uuid": text.ID(msg.UUID),
			"attempt": lanes.failures.Count(msg, 1).Attempts, "entity": text.ID(entity),
		}
		plain.TryOf(msg.Context()).NoteLogged(fields)
		p.Logger.Error("Message failed", text.Loggable(err), fields)
	}
	return lanes.failures.Report(msg, err)
}

// acquire waits for a lane, and reports false if the message's context has ended first.
func acquire(lock chan<- struct{}, msg *message.Message) bool {
	ctx := msg.Context()
	if ctx.Err() == nil {
		select {
		case lock <- struct{}{}:
			return true
		case <-ctx.Done():
		}
	}
	if !plain.IsAcked(msg) {
		return false
	}
	// An early ack has ended the context. Keep waiting, because an acked message that does not run is lost.
	lock <- struct{}{}
	return true
}
