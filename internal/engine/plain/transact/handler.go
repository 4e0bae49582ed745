package transact

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain/foreign"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/joindb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

// gracePeriod is how long a handler may ignore a cancelled context before it is abandoned.
const gracePeriod = txscope.DefaultGrace

var errContextLost = errors.New("middleware: an Observer has replaced the message's context; " +
	"derive the new one from msg.Context()")

const hintHidden = "middleware: a middleware after NewDeduplication has hidden a failure, which would commit half of " +
	"the handler's writes: let that middleware return the error, or remove it. The failure"

// handler is what a [Transactional] keeps for one of the Router's handlers.
type handler struct {
	*Transactional
	executor *executor.Executor
	checks   checks
	failures foreign.Failures
	workers  *executor.WorkerSample
	waits    quiet.Rate

	drops dropShare

	startLine, publisherCheck sync.Once
	publisherProblem          string // It is set by publisherCheck.
}

func (t *Transactional) newHandler(route routerbind.Route) *handler {
	h := &handler{Transactional: t, checks: checks{rate: quiet.Rate{Window: checkInterval}}}
	h.checks.cleaning.Window, h.drops.log.Window = time.Hour, time.Hour
	h.executor = &executor.Executor{
		Policy:  t.Policy,
		Route:   route,
		Handler: callNext,
		Observe: func(next message.HandlerFunc) message.HandlerFunc {
			return h.callAndStoreOutputs(t.Observer.Handler(next))
		},
		Member: &logOnly{},
		Logger: t.Logger,
		Grace:  gracePeriod,

		SubscriberHasTx: route.Subscriber == routerbind.SQLSubscriber,
	}
	h.workers = t.workers.Add(h.executor)
	// The store gets each warning too, so that "held doctor" learns of it: in this process, or from an outbox's
	// heartbeats.
	h.failures.Warn = func(warning string) {
		h.executor.Warn(warning)
		forDoctor := "handler " + text.ID(route.Handler) + ": " + warning
		t.Warnings.First(forDoctor) // The periodic check must not log it again.
		t.Policy.Store.Warn(forDoctor)
	}
	for _, warning := range route.Warnings() {
		h.failures.Warn(warning)
	}
	if t.Outbox != nil {
		h.executor.Publisher, _ = outbox.Behind(t.Outbox.Publisher())
		h.executor.Outbox = outbox.Of(t.Outbox.Publisher()) // The outbox decides about the outputs' delays.
	}
	return h
}

// logOnly is the [executor.Reporter] of a handler that sends no heartbeats.
type logOnly struct{ warnings quiet.Once }

func (r *logOnly) Warn(warning string) (isNew bool) { return r.warnings.First(warning) }
func (*logOnly) Retract(string)                     {}
func (*logOnly) Waits(error, time.Duration)         {}

func (*logOnly) IfSlow(after time.Duration, report func() error) (done func() bool) {
	return time.AfterFunc(after, func() { _ = report() }).Stop // report logs its own error.
}

func callNext(msg *message.Message) ([]*message.Message, error) {
	c := callFrom(msg.Context())
	if c == nil {
		return nil, errContextLost
	}
	plain.TryOf(c).NotePassedKey()
	return c.next(msg)
}

// callAndStoreOutputs is the outermost function within the transaction. It moves what next returns into the outbox.
func (h *handler) callAndStoreOutputs(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx := msg.Context()
		c := callFrom(ctx)
		c.tx, _ = sqldb.TxFromContext(ctx)
		c.versioned, c.isAdmitted = nil, core.TxOf(ctx).Admitted()
		c.failure.Store(nil)
		// Log after next has run, because only then is it known whether stale rejection joins the transaction.
		defer h.startLine.Do(func() { h.logStart(c) })
		c.userTime.set(ctx, true)
		returned, err := next(msg)
		if hidden := c.failure.Load(); err == nil && hidden != nil {
			// The failure keeps its meaning, so that an outage poisons nothing.
			err = fmt.Errorf("%s: %w", hintHidden, *hidden)
		}
		c.userTime.set(ctx, false)
		plain.NoteHandler(ctx, err)
		if h.executor.Route.Subscriber == routerbind.HTTPSubscriber {
			c.httpStatus.Store(new(routerbind.HTTPStatusOf(msg)))
		}
		if err != nil || len(returned) == 0 {
			return nil, err
		}
		if h.Outbox == nil {
			return nil, h.Refuse(problemNoOutbox)
		}
		h.publisherCheck.Do(func() { h.publisherProblem = h.checkPublisher(c.lane != nil) })
		if h.publisherProblem != "" {
			return nil, h.Refuse(h.publisherProblem)
		}
		outputs, err := h.executor.Outputs(c.job, returned, c.stampKey)
		if err != nil {
			return nil, err
		}
		return nil, joindb.BetweenSavepoints(ctx, func() error { return h.storeOutputs(ctx, c.tx, outputs) })
	}
}

// storeOutputs sends the inserts with the COMMIT if the driver can. A commit ignores the message's timeout, so the
// transaction also needs a lock timeout, in case the outbox is locked. On Citus, none reaches the workers.
func (h *handler) storeOutputs(ctx context.Context, tx *sql.Tx, outputs []*message.Message) error {
	topic, own := h.executor.Route.PublishTopic, core.TxOf(ctx)
	if !core.CanEndWith(own) || !core.LimitsLockWaits(own) || sqldb.IsCitus(h.Policy.Store.Database()) {
		return h.Outbox.Publish(ctx, tx, topic, outputs...)
	}
	inserts, err := outbox.PublishLast(ctx, h.executor.Outbox, tx, topic, outputs)
	core.EndWith(own, inserts)
	return err
}

func (h *handler) logStart(c *call) {
	protection := executor.ProtectionOf(h.executor)
	if c.versioned != nil {
		protection.Guards = append(protection.Guards, executor.StaleRejection)
	}
	if c.lane != nil {
		c.lane.Owner.AddTo(&protection, c.lane)
	}
	h.LogProtection(c, protection)
}

// stampKey gives an output the partition key of the entity that partitioning or stale rejection has read, if any.
func (c *call) stampKey(output *message.Message) {
	source := c.versioned
	if c.lane != nil {
		source = &c.lane.Entity
	}
	if source != nil {
		source.Stamp(output, c.job.Message)
	}
}

// handleInTransaction runs next in a transaction. It returns nil if the message may be acked.
func (h *handler) handleInTransaction(msg *message.Message, next *wrapped) error {
	if plain.IsAcked(msg) {
		return h.rescue(msg, next)
	}
	if err := foreign.BeginAttempt(msg); err != nil {
		return err
	}
	ctx, wasLate := msg.Context(), plain.IsLate(msg)
	h.failures.CheckCallers(ctx)
	async.GrowStack() // The Router starts a goroutine for each message.
	t := plain.TryOf(ctx)
	t.FitPlacesTo(h.Policy.Store, h.executor.CheckConcurrency)
	var result executor.Result
	err := h.admit(msg)
	if err == nil {
		_, result, err = h.executeJob(ctx, msg, next)
	}
	err = plain.MarkLate(err, wasLate)
	if t.NoteTransaction(result.Status, err); err != nil {
		return h.failures.Report(msg, err)
	}
	return nil
}

// admit makes the checks that precede an attempt. If they fail, as in an outage, it reports that to the observer as a
// failed attempt.
func (h *handler) admit(msg *message.Message) error {
	ctx := msg.Context()
	// This comes first, because the history would show a second handler in the consumer group as a renamed one.
	h.workers.Note(msg)
	if refusal := h.executor.Refused(); refusal != nil {
		return plain.LoggedRefusal(refusal)
	}
	if err := h.checkHistory(ctx); err != nil {
		observed, ended := h.Observer.Try(ctx, msg)
		if !plain.IsBeingStopped(ctx) {
			executor.NoteWait(observed, msg, err)
		}
		ended(executor.Result{Status: executor.Unavailable, Err: err}.Observation())
		fields := h.executor.Fields(&executor.Input{Message: msg}, nil)
		if l := plain.EnclosingLane(msg); l != nil {
			fields["entity"] = text.ID(l.Entity.ID)
		}
		h.logWait(ctx, err, fields)
		return err
	}
	if h.checks.rate.Allow("") {
		h.check(ctx)
	}
	return nil
}

// rescue handles a message that was acked too early, and returns a refusal of that set-up. The broker will not redeliver
// the message, so it gets one attempt, and is stored as a held message if that fails. The attempt ignores cancellation,
// because a subscriber cancels an acked message's context.
func (h *handler) rescue(msg *message.Message, next *wrapped) error {
	ctx, started := context.WithoutCancel(msg.Context()), time.Now()
	job, result, err := h.executeJob(ctx, msg, next)
	if schema.NeedFirstStep(h.Policy.Store.Database()) != nil {
		return errors.Join(h.Refuse(plain.ProblemAcked+"; with deduplicator.MinimalTables, each message that fails is lost too"), err)
	}
	if err != nil {
		failure := cmp.Or(result.Failure, executor.MiddlewareFailure(err))
		hold := executor.Hold{Input: job.Input, Job: job, Failure: failure, Attempts: 1, Started: started}
		err = errors.Join(err, h.executor.HoldForPlugin(ctx, hold))
	}
	return errors.Join(h.Refuse(plain.ProblemAcked), err)
}

// executeJob executes the message, and tells the observer what became of it. The message stays unchanged, and its
// context gets only the HTTP status.
func (h *handler) executeJob(
	ctx context.Context, msg *message.Message, next *wrapped,
) (job *executor.Job, result executor.Result, err error) {
	ctx, ended := h.Observer.Try(ctx, msg)
	c := &call{Context: ctx, handler: h, identity: plain.IdentityOf(msg), next: next.work, lane: plain.EnclosingLane(msg)}
	c.userTime.created = time.Now()
	defer func() {
		c.ended.Store(true)
		ended(observation(c, result, err))
	}()
	if h.hasKey() {
		c.job = h.executor.NewJob(c, &executor.Input{Message: msg}, msg)
	} else {
		c.job = h.executor.NewVersionJob(c, msg, nil)
	}
	if c.lane != nil {
		c.job.NameEntity(&c.lane.Entity.ID)
		h.executor.BindEntity(c.job, c.lane.Entity.ID)
	}
	if t := plain.TryOf(c); t != nil {
		c.job.LockWait = &t.LockWait
	}
	if stale := next.follower; stale != nil && stale.Covers(c.identity.Handler) {
		c.userTime.set(c, true)
		h.executor.ClaimVersionFor(stale.handlers.Get(h.executor.Route, stale.newHandler).executor, c.job)
		c.userTime.set(c, false)
	}
	result = h.executor.Execute(c, []*executor.Job{c.job}, new(scheduler.Stats))[0]
	h.countDrops(result.Status)
	if result.Status == executor.Duplicate {
		h.executor.LogDuplicate(c.job.Input, c.job)
	}
	if status := c.httpStatus.Load(); status != nil {
		status.Set(msg, result.Status.IsDurable())
	}
	return c.job, result, h.errorFor(c, result)
}

// errorFor turns a result into the error for the Router's middlewares, and logs a failure.
func (h *handler) errorFor(c *call, result executor.Result) (err error) {
	switch {
	case result.Status.IsDurable():
		return nil
	case result.Status == executor.Unavailable && errs.Wraps[executor.Refusal](result.Err):
		err = plain.LoggedRefusal(result.Err)
	case result.Status == executor.Unavailable && errors.Is(result.Err, core.ErrUnavailable):
		err = plain.Blameless(result.Err)
	case result.Status == executor.Unavailable:
		err = plain.Blameless(fmt.Errorf("%w: %w", core.ErrUnavailable, result.Err))
	case result.Status == executor.Interrupted:
		err = plain.Interrupted(c)
	case result.Failure.Retry.TimedOut:
		err = h.timeoutError(c)
	case result.Failure.EndedTransaction():
		// The handler has ended the transaction itself. Blame the message even during a shutdown, because its redelivery
		// would be dropped as a duplicate.
		err = plain.ErrorOf(result.Failure)
	default:
		err = plain.Blame(c, plain.ErrorOf(result.Failure))
	}
	h.logError(c, result, err)
	return err
}

// logError logs each failed attempt, because the Router logs nothing about a message that a PoisonQueue takes.
func (h *handler) logError(c *call, result executor.Result, err error) {
	fields, line := h.executor.Fields(c.job.Input, c.job), "Message failed"
	if t := plain.TryOf(c); t != nil {
		t.NoteEntity(c.job.LoggedEntity())
		t.NoteKey(c.job.Key())
	}
	panicked, hasPanicked := errors.AsType[executor.Panic](err)
	switch {
	case hasPanicked:
		line, fields["stack"] = "Handler panicked", string(panicked.PanicStack())
	case result.Failure != nil && result.Failure.EndedTransaction():
		line = "Handler's effect may be incomplete"
	case !plain.IsPoison(err):
		h.logWait(c, err, fields)
		return
	case plain.TryOf(c).GetsFreeRetry(err):
		// Failure handling logs free retries itself.
		return
	}
	fields["reason"], _ = observation(c, result, err)
	fields["attempt"] = h.failures.Count(c.job.Message, 1).Attempts
	plain.TryOf(c).NoteLogged(fields)
	h.Logger.Error(line, text.Loggable(err), fields)
}

// logWait logs an error that is no message's fault, once a minute. A shutdown is no error, and a refusal has its own line.
// Failure handling logs its waits itself.
func (h *handler) logWait(ctx context.Context, err error, fields watermill.LogFields) {
	if plain.TryOf(ctx) == nil && !plain.IsBeingStopped(ctx) && !errors.Is(err, core.ErrInvalidOption) && h.waits.Allow("") {
		executor.LogWait(h.Logger, executor.SourceOf(err), err, fields)
	}
}

// observation is [executor.Result.Observation] with two more sources of a failure's reason: a stale rejection that has
// joined the transaction, and a ledger call whose outcome is unknown after the message's last attempt.
func observation(ctx context.Context, result executor.Result, err error) (outcome string, _ error) {
	if result.Status == executor.Failed && plain.TryOf(ctx).LeavesUnknownCall(err) {
		return string(heldstore.Unknown), err
	}
	if reason, ok := plain.PermanentReason(err); ok && result.Status == executor.Failed {
		return string(reason), err
	}
	return result.Observation()
}
