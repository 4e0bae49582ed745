package plain

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/cespare/xxhash/v2"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/quiet"
	"github.com/watermillidempotent/watermill-idempotent/internal/rename"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// gracePeriod is how long a handler may ignore a cancelled context before it is abandoned.
const gracePeriod = 5 * time.Second

var errContextLost = errors.New("middleware: an Observer has replaced the message's context; " +
	"derive the new one from msg.Context()")

// handler is what a [Transactional] keeps for one of the Router's handlers.
type handler struct {
	*Transactional
	executor *executor.Executor
	checks   checks
	renames  renameGate
	loops    loopDetector
}

func (t *Transactional) newHandler(route routerbind.Route) *handler {
	h := &handler{Transactional: t}
	h.executor = &executor.Executor{
		Policy:  t.Policy,
		Route:   route,
		Handler: callNext,
		Observe: func(next message.HandlerFunc) message.HandlerFunc { return h.storeOutputs(t.Observer.Handler(next)) },
		Member:  &logOnly{},
		Logger:  t.Logger,
		Grace:   gracePeriod,

		SubscriberHasTx: route.Subscriber == "sql.Subscriber",
	}
	if t.Outbox != nil {
		h.executor.Publisher, _ = outbox.Behind(t.Outbox.Publisher())
		h.executor.Outbox = outbox.Of(t.Outbox.Publisher()) // It decides about their delays.
	}
	return h
}

// logOnly is the [executor.Reporter] of a handler that sends no heartbeats.
type logOnly struct{ warnings quiet.Once }

func (r *logOnly) Warn(warning string) (isNew bool) { return r.warnings.First(warning) }
func (*logOnly) Retract(string)                     {}
func (*logOnly) Waits(error, time.Duration)         {}

func (*logOnly) IfSlow(after time.Duration, report func() error) (done func() bool) {
	return time.AfterFunc(after, func() { _ = report() }).Stop // It has logged the error that it returns.
}

func callNext(msg *message.Message) ([]*message.Message, error) {
	c := callFrom(msg.Context())
	if c == nil {
		return nil, errContextLost
	}
	return c.next(msg)
}

// storeOutputs is the outermost function within the transaction. It moves what next returns into the outbox.
func (h *handler) storeOutputs(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx := msg.Context()
		c := callFrom(ctx)
		c.tx, _ = sqldb.TxFromContext(ctx)
		c.versioned = nil
		returned, err := next(msg)
		if h.executor.Route.Subscriber == routerbind.HTTPSubscriber {
			c.httpStatus.Store(new(routerbind.HTTPStatusOf(msg)))
		}
		if err != nil || len(returned) == 0 {
			return nil, err
		}
		if h.Outbox == nil {
			return nil, h.refuse(problemNoOutbox)
		}
		outputs, err := h.executor.Outputs(c.job, returned, c.stampKey)
		if err != nil {
			return nil, err
		}
		return nil, h.Outbox.Publish(ctx, c.tx, h.executor.Route.PublishTopic, outputs...)
	}
}

// stampKey gives an output the partition key of the entity that a middleware inside or outside has read, if any.
func (c *call) stampKey(output *message.Message) {
	source := c.versioned
	if c.lane != nil {
		source = &c.lane.entity
	}
	if source != nil {
		source.stamp(output, c.job.Message)
	}
}

// handle runs next in a transaction. It returns nil if the message may be acked.
func (h *handler) handle(msg *message.Message, next message.HandlerFunc) error {
	if async.IsClosed(msg.Acked()) {
		return h.rescue(msg, next)
	}
	if err := expiredRetry(msg); err != nil {
		return err
	}
	async.GrowStack() // The Router starts a goroutine for each message.
	if err := h.renames.pass(msg.Context(), h.Policy.Store.Database(), h.executor.Route.Handler); err != nil {
		return err
	}
	if h.checks.isDue() {
		h.check(msg.Context())
	}
	_, _, err := h.attempt(msg.Context(), msg, next)
	if err != nil {
		h.noteFailure(msg, err)
		rememberFailure(msg, err)
	}
	return err
}

// rescue refuses a message that is acked already. The broker will not redeliver it, so it first gets its attempt, and
// is held if that fails. A subscriber cancels the context of an acked message.
func (h *handler) rescue(msg *message.Message, next message.HandlerFunc) error {
	ctx, started := context.WithoutCancel(msg.Context()), time.Now()
	job, result, err := h.attempt(ctx, msg, next)
	if err != nil {
		failure := cmp.Or(result.Failure, executor.MiddlewareFailure(err))
		hold := executor.Hold{Input: job.Input, Job: job, Failure: failure, Attempts: 1, Started: started}
		err = errors.Join(err, h.executor.HoldForPlugin(ctx, hold))
	}
	return errors.Join(h.refuse(problemAcked), err)
}

// attempt executes the message, and tells the observer what became of it. The message stays unchanged, and its
// context gets only the HTTP status.
func (h *handler) attempt(
	ctx context.Context, msg *message.Message, next message.HandlerFunc,
) (job *executor.Job, result executor.Result, err error) {
	ctx, ended := h.Observer.Try(ctx, msg)
	c := &call{Context: ctx, handler: h, identity: identityOf(msg), next: next, lane: enclosingLane(msg)}
	defer func() {
		c.ended.Store(true)
		ended(observation(result, err))
	}()
	if h.hasKey() {
		c.job = h.executor.NewJob(c, &executor.Input{Message: msg}, msg)
	} else {
		c.job = h.executor.NewVersionJob(c, msg)
	}
	result = h.executor.Execute(c, []*executor.Job{c.job}, new(scheduler.Stats))[0]
	if status := c.httpStatus.Load(); status != nil {
		status.Set(msg, result.Status.IsDurable())
	}
	return c.job, result, h.errorFor(c, result)
}

// errorFor returns what the Router's middlewares see of a result.
func (h *handler) errorFor(c *call, result executor.Result) error {
	switch {
	case result.Status.IsDurable():
		return nil
	case result.Status == executor.Unavailable && errors.Is(result.Err, core.ErrUnavailable):
		return &blamelessError{result.Err}
	case result.Status == executor.Unavailable:
		return &blamelessError{fmt.Errorf("%w: %w", core.ErrUnavailable, result.Err)}
	case result.Status == executor.Interrupted:
		return interrupted(c)
	case result.Failure.Retry.TimedOut:
		return fmt.Errorf("middleware: the handler was not done in time: %w", context.Cause(c))
	}
	h.logFailure(c.job, result.Failure)
	return errorOf(result.Failure)
}

// logFailure logs what the Router's own log line would miss.
func (h *handler) logFailure(job *executor.Job, failure *executor.Failure) {
	if panicked, ok := errors.AsType[executor.Panic](failure.Err); ok {
		fields := h.executor.Fields(job.Input, job)
		fields["stack"] = string(panicked.PanicStack())
		h.Logger.Error("Handler panicked", text.Loggable(panicked), fields)
	}
	if failure.EndedTransaction() { // A retry finds the key and succeeds, so the Router may never see this error.
		h.Logger.Error("Handler's effect may be incomplete", text.Loggable(failure.Err), h.executor.Fields(job.Input, job))
	}
}

func interrupted(ctx context.Context) error {
	cause := cmp.Or(ctx.Err(), context.Canceled)
	return &blamelessError{fmt.Errorf("middleware: the message was interrupted: %w", cause)}
}

// observation is [executor.Result.Observation] with the reasons of a stale rejection that has joined.
func observation(result executor.Result, err error) (outcome string, _ error) {
	if permanent, ok := errors.AsType[*permanentError](err); ok && result.Status == executor.Failed {
		return string(permanent.reason), err
	}
	return result.Observation()
}

// renameGate keeps a handler from running while its rename is unfinished. A middleware cannot fail Run, so its messages
// fail instead. It asks before the first message, and then once per [checkInterval].
type renameGate struct {
	openUntil atomic.Pointer[time.Time]
}

func (g *renameGate) pass(ctx context.Context, db *sqldb.Database, handler string) error {
	if until := g.openUntil.Load(); until != nil && time.Until(*until) > 0 {
		return nil
	}
	if err := rename.Admit(ctx, db, handler); err != nil {
		if ctx.Err() != nil {
			return interrupted(ctx)
		}
		return &blamelessError{err}
	}
	g.openUntil.Store(new(time.Now().Add(checkInterval)))
	return nil
}

const (
	warnLoop = "a message with a permanent error is redelivered for ever: add Watermill's PoisonQueueWithFilter with " +
		"middleware.IsPoison before the middleware, or let the broker dead-letter nacked messages"
	warnForwarder = "the handler refuses an envelope of Watermill's Forwarder. A Forwarder is recognized only if no other " +
		"middleware runs between this one and its handler: pass its HandlerName to middleware.ExceptHandlers"
	warnHeld = "the handler has held messages, which only the plugin retries and which later events overtake: " +
		"run an instance with middleware.Deduplicate until they are done, or skip them with the held command"

	checkInterval = time.Minute
	checkTimeout  = 2 * time.Second

	// maxFailures bounds the permanent failures that are remembered.
	maxFailures = 1024
)

func logWarning(logger watermill.LoggerAdapter, warning string, fields watermill.LogFields) {
	logger.Error("Check the set-up", errors.New(warning), fields)
}

// loopDetector notices a message that comes back after a permanent error. A middleware cannot see whether a
// PoisonQueue surrounds it or the broker has a dead letter queue, and with either there is nothing to warn of.
type loopDetector struct {
	mu     sync.Mutex
	nacks  map[uint64]<-chan struct{} // Of the last delivery of each failed message.
	warned bool

	forwarderWarning sync.Once
}

// note takes the error of a delivery. It logs the warning once, and reports whether it has done so now.
func (d *loopDetector) note(logger watermill.LoggerAdapter, msg *message.Message, err error) (warned bool) {
	if !IsPermanent(err) {
		return false
	}
	if routerbind.IsEnvelope(msg) {
		d.forwarderWarning.Do(func() {
			logWarning(logger, warnForwarder, watermill.LogFields{"handler": message.HandlerNameFromCtx(msg.Context())})
		})
	}
	id := xxhash.Sum64String(msg.UUID) ^ xxhash.Sum64(msg.Payload)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.warned {
		return false
	}
	if async.IsClosed(d.nacks[id]) {
		d.warned, d.nacks = true, nil
		logWarning(logger, warnLoop, watermill.LogFields{
			"handler":      message.HandlerNameFromCtx(msg.Context()),
			"message_uuid": text.ID(msg.UUID),
			"cause":        text.Loggable(err).Error(),
		})
		return true
	}
	if d.nacks == nil || len(d.nacks) >= maxFailures {
		d.nacks = map[uint64]<-chan struct{}{}
	}
	d.nacks[id] = msg.Nacked()
	return false
}

// noteFailure warns of a loop. Held doctor learns of it in this process, or from the heartbeats of an outbox.
func (h *handler) noteFailure(msg *message.Message, err error) {
	if h.loops.note(h.Logger, msg, err) {
		warning := "handler " + text.ID(h.executor.Route.Handler) + ": " + warnLoop
		h.storeWarnings.Store(warning, true)
		h.Policy.Store.Warn(warning)
	}
}

// checks is the state of a handler's periodic checks. They run on the path of a message, because a middleware has no
// lifetime of its own in which a goroutine could run.
type checks struct {
	next    atomic.Pointer[time.Time]
	hasHeld atomic.Bool
}

// isDue reports true to one caller per interval.
func (c *checks) isDue() bool {
	next := c.next.Load()
	if next != nil && time.Until(*next) > 0 {
		return false
	}
	return c.next.CompareAndSwap(next, new(time.Now().Add(checkInterval)))
}

// check logs the store's new warnings, and warns when the handler has begun to have held messages.
func (h *handler) check(ctx context.Context) {
	store, name := h.Policy.Store, h.executor.Route.Handler
	for _, warning := range store.Warnings() {
		if _, logged := h.storeWarnings.LoadOrStore(warning, true); !logged {
			logWarning(h.Logger, warning, nil)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	db, hasHeld := store.Database(), false
	query := db.Bind("SELECT EXISTS (SELECT 1 FROM {held_messages} WHERE consumer_name = ?)")
	if err := db.QueryRowContext(ctx, query, sqldb.EncodeKey(name)).Scan(&hasHeld); err != nil {
		return // The message's own transaction reports an outage.
	}
	if hadHeld := h.checks.hasHeld.Swap(hasHeld); hasHeld && !hadHeld {
		h.executor.LogWarning(warnHeld)
	}
}
