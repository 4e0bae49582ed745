package executor

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Fields returns what a log line says about a message: its ids, truncated and escaped. Job may be nil.
func (e *Executor) Fields(in *Input, job *Job) watermill.LogFields {
	fields := watermill.LogFields{
		"handler": e.Route.Handler, "topic": e.Route.SubscribeTopic, "message_uuid": text.ID(in.Message.UUID), "key": "",
	}
	if job != nil {
		fields["key"], fields["entity"] = text.ID(job.claim.Key), text.ID(job.LoggedEntity())
	} else {
		fields["entity"] = text.ID(in.Message.Metadata[envelope.PartitionKey])
	}
	return fields
}

// LoggedEntity returns the entity for the job's log lines, or "". It may be called while the job runs.
func (j *Job) LoggedEntity() string { return *cmp.Or(j.namedEntity.Load(), &j.firstSubject) }

// WaitSource says what a message waits for.
type WaitSource string

// The values of the log field "source". SourceHandler includes the user's middlewares.
const (
	SourceDatabase  WaitSource = "database"
	SourceHandler   WaitSource = "handler"
	SourceDeadlocks WaitSource = "deadlocks"
	SourceLocks     WaitSource = "locks"     // lock timeouts
	SourceConflicts WaitSource = "conflicts" // serialization failures
)

// SourceOf classifies the error of a job that has to wait.
func SourceOf(err error) WaitSource {
	switch {
	case errs.Wraps[Refusal](err):
		return ""
	case sqldb.Deadlock(err):
		return SourceDeadlocks
	case errors.Is(err, core.ErrUnavailable) && !core.Raised(err, core.ErrUnavailable) && !errs.Wraps[*guardError](err):
		return SourceHandler
	case sqldb.Locked(err), errors.Is(err, core.ErrLocked):
		return SourceLocks
	case sqldb.Transient(err):
		return SourceConflicts
	}
	return SourceDatabase
}

func withoutOutage(err error) error { return text.Reworded(err, errs.WithoutDatabase(err)) }

const hintRaisedConflict = "the schema raises this SQLSTATE itself, but 40001 and 40P01 count as conflicts, so the " +
	"message waits for as long as the error recurs, even if the handler handles it: raise another code " +
	"(docs/guides/transactions.md#handlers-that-answer-errors)"

const hintLocks = "messages continue once the lock is released; if it lasts, end the transaction, migration or backup " +
	"that holds it. mysqldump and mariadb-dump lock all tables unless they get --single-transaction"

// LogWait writes the line "Message waits". The source is "" if nothing is unavailable.
func LogWait(logger watermill.LoggerAdapter, source WaitSource, err error, fields watermill.LogFields) {
	if source != "" {
		fields["source"] = string(source)
	}
	if source == SourceLocks {
		fields["hint"] = hintLocks
	}
	if source != "" && source != SourceDatabase {
		err = withoutOutage(err)
	}
	if sqldb.RaisedConflict(err) {
		fields["hint"] = hintRaisedConflict
	}
	logger.Error("Message waits", text.Loggable(err), fields)
}

// logLostDatabase names the messages that were running when an outage began. An outage uses up no attempt, so only these
// lines can show that one message crashes the database again and again.
func (t *transaction) logLostDatabase(err error) {
	if !core.Raised(err, core.ErrLostInWork) {
		return
	}
	for _, job := range t.suspects() {
		t.executor.Logger.Info("Database was lost while the message ran", t.executor.Fields(job.Input, job))
	}
}

// Warn reports a problem with the set-up once, in the log and to held doctor. The text names cause and remedy.
func (e *Executor) Warn(warning string) {
	if e.Member.Warn(warning) {
		e.LogWarning(warning)
	}
}

// LogWarning logs a warning. Watermill's logger has no level between info and error.
func (e *Executor) LogWarning(warning string) {
	e.Logger.Error("Check the set-up", errors.New(warning), watermill.LogFields{"handler": e.Route.Handler})
}

func (e *Executor) logStep(step *step) {
	job := step.job
	if step.status == Held {
		e.logHold(Hold{Input: job.Input, Job: job, Failure: step.failure}, nil)
	}
	if step.status != Stale {
		return
	}
	fields := e.Fields(job.Input, job)
	fields["entity"] = text.ID(cmp.Or(job.identity.versionedEntity, job.Subject()))
	if version := cmp.Or(job.identity.version, job.identity.position); version != nil {
		fields["version"] = *version
	}
	if !e.sawStale.Swap(true) {
		fields["hint"] = HintStale
	}
	e.Logger.Info("Event is stale and is dropped", fields)
}

// HintStale goes with a handler's first stale event, and with a high share of stale events.
const HintStale = "old events are harmless. But new ones are lost if the producer's versions have started again, have " +
	"changed their unit, or do not grow: see docs/operations/stale-events.md"

// LogDuplicate logs a dropped duplicate at the debug level. A handler's first one also gets an info line, or a service
// that receives only duplicates would seem to receive nothing. That line has no ids, which can be personal data.
func (e *Executor) LogDuplicate(in *Input, job *Job) {
	if !e.sawDuplicate.Swap(true) {
		e.Logger.Info("First duplicate is dropped; the debug level shows each one", watermill.LogFields{
			"handler": e.Route.Handler, "topic": e.Route.SubscribeTopic,
		})
	}
	if text.MayLogDebug(e.Logger) {
		e.Logger.Debug("Message is a duplicate and is dropped", e.Fields(in, job))
	}
}

// holdErrorShownFor is how long an instance reports that it could not hold a message. It outlasts the backoff before
// the next try.
const holdErrorShownFor = 20 * time.Second

func (e *Executor) logHold(h Hold, err error) {
	reason, cause := h.Failure.Reason, text.Loggable(h.Failure.Err)
	fields := e.Fields(h.Input, h.Job)
	fields["reason"], fields["attempts"] = reason, h.Attempts
	if h.RetryIn > 0 {
		fields["next_try_in"] = h.RetryIn.String()
	}
	switch {
	case err != nil:
		kind := text.Cause(err.Error())
		err = fmt.Errorf("%w; it is to be held for: %w", text.Loggable(err), cause)
		if e.holdLog.Allow(kind) {
			e.Logger.Error("Message can't be held yet", err, fields)
		}
		e.Member.Waits(fmt.Errorf("a message can't be held: %w", err), holdErrorShownFor)
	case h.Failure.refused:
		// The breaker's opening has been logged already, and it may refuse thousands of messages.
		e.Logger.Debug("Message is held: "+cause.Error(), fields)
	case h.Input.Held != nil:
		e.Logger.Error("Held message failed again", cause, fields)
	case reason.OutOfTurn():
		e.Logger.Info("Message is held: "+cause.Error(), fields)
	default:
		e.Logger.Error("Message is held", cause, fields)
	}
}

func (e *Executor) reportSlow(job *Job) error {
	cause := errors.New("does it wait for a call without a timeout, or for a lock? " +
		"Or does it write through another connection than middleware.Tx, and wait for itself? " +
		"Or was the database's machine lost?")
	e.Logger.Error("Handler is still running", cause, e.Fields(job.Input, job))
	return fmt.Errorf("the handler is still running: %w", cause)
}

// CheckConcurrency warns, once per store, if the option Concurrency exceeds the store's limit of transactions.
func (e *Executor) CheckConcurrency(wanted int) {
	if warning := e.Policy.Store.ConcurrencyWarning(wanted); warning != "" {
		e.LogWarning(warning)
	}
}

// StaleRejection is the name of the guard RejectStale in a [Protection].
const StaleRejection = "stale rejection"

// Protection is the log line with which a handler starts: what it is protected against, and how parallel it can be.
type Protection struct {
	Guards []string

	// IsConcurrent says that the subscriber is known to deliver several messages of a shard at once.
	IsConcurrent bool

	isolation   string
	maxParallel int
	limitedBy   string
}

// ProtectionOf returns what an executor's policy and store provide.
func ProtectionOf(e *Executor) Protection {
	store, extractors := e.Policy.Store, e.Policy.Extractors
	p := Protection{isolation: strings.ToLower(core.ConfigOf(store).Isolation.String())}
	unnamedGuards := len(e.Policy.Guards)
	if extractors.Key != nil {
		p.Guards = append(p.Guards, "deduplication")
	}
	if extractors.Version != nil {
		p.Guards, unnamedGuards = append(p.Guards, StaleRejection), unnamedGuards-1
	}
	if extractors.Position != nil {
		p.Guards, unnamedGuards = append(p.Guards, "Sequence"), unnamedGuards-1
	} else if extractors.Entity != nil {
		p.Guards = append(p.Guards, "KeepOrder")
	}
	p.Guards = append(p.Guards, slices.Repeat([]string{"RejectReplayed"}, unnamedGuards)...)
	if store.Database().Dialect == sqldb.SQLite {
		p.Limit(1, "SQLite's single writer")
	}
	p.Limit(store.MaxTransactions(), "the store's transactions, which all its handlers share")
	return p
}

// Limit notes that at most n messages can run at once. The lowest limit counts, and 0 means no limit.
func (p *Protection) Limit(n int, by string) {
	if n > 0 && (p.maxParallel == 0 || n < p.maxParallel) {
		p.maxParallel, p.limitedBy = n, by
	}
}

// Log writes the line. How many shards or partitions the instance will get is not known at the start.
func (p *Protection) Log(logger watermill.LoggerAdapter, route routerbind.Route) {
	if route.Subscriber == routerbind.AMQPSubscriber {
		p.Limit(1, "watermill-amqp's subscriber, which delivers one message at a time")
	}
	if p.maxParallel > 1 && !p.IsConcurrent {
		p.limitedBy += "; fewer if the subscriber delivers fewer, as with one message per shard or partition"
	}
	logger.Info("Handler is protected", watermill.LogFields{
		"handler": route.Handler, "topic": route.SubscribeTopic, "guards": strings.Join(p.Guards, ", "),
		"isolation": cmp.Or(p.isolation, "none"), "max_parallel": p.maxParallel, "limited_by": p.limitedBy,
	})
}
