package executor

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// KeyBreakers holds one circuit breaker for each breaker key of a handler. The executor owns them, and not the event loop,
// because a key is known only after the middlewares, and a refused message is held within its group's transaction.
type KeyBreakers struct {
	mu    sync.Mutex
	state *scheduler.KeyBreakers
}

// NewKeyBreakers returns breakers that are all closed, or nil if the policy has no breaker key.
func NewKeyBreakers(policy *Policy, config scheduler.Config) *KeyBreakers {
	if policy.Extractors.BreakerKey == nil {
		return nil
	}
	return &KeyBreakers{state: scheduler.NewKeyBreakers(config)}
}

// Reset closes all breakers. K may be nil.
func (k *KeyBreakers) Reset() {
	if k == nil {
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.state.Reset()
}

// Open returns how many breakers are open, and up to limit of them, the oldest first. K may be nil.
func (k *KeyBreakers) Open(limit int) (count int, oldest []scheduler.OpenKey) {
	if k == nil {
		return 0, nil
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	open := k.state.Open(time.Now())
	return len(open), open[:min(limit, len(open))]
}

const breakerKeyLabel = "breaker key '"

// BreakerKeySelector returns the text that the stored error of each held message of a key contains, so that an operator
// can select them with --error. It is ASCII, can stand between a shell's double quotes, and is no part of another
// key's selector.
func BreakerKeySelector(key string) string {
	return breakerKeyLabel + sqldb.EncodeKey(url.QueryEscape(key)) + "'"
}

// withBreakerKey appends the selector of key to an error's description, which it cuts so that the column keeps both.
func withBreakerKey(description, key string) string {
	if key == "" {
		return description
	}
	suffix := " [" + BreakerKeySelector(key) + "]"
	description = text.Cut(description)
	return strings.ToValidUTF8(description[:min(len(description), text.Max-len(suffix))], "") + suffix
}

// keyState is what the circuit breaker of a job's key has decided about the job.
type keyState struct {
	keys    *KeyBreakers // Nil if the job has no key.
	isProbe bool

	// refusal is set if the job gets no attempt, and cause is then its key's last failure.
	refusal *Failure
	cause   scheduler.Failure
}

func (e *Executor) readBreakerKey(job *Job) {
	extractor := e.Policy.Extractors.BreakerKey
	if extractor == nil {
		return
	}
	key, err := callRecovering(e, func(msg *message.Message) (string, error) { return extractor(msg), nil }, job.msg)
	job.identity.fail(heldstore.Failed, err)
	if key != "" {
		job.identity.breakerKey, job.breaker.keys = sqldb.EncodeKey(key), e.Keys
	}
}

// Attribute adds to the outcome of a job what the handler's circuit breaker needs to know. It also tells the key's
// breaker of a RetryAfter, which a middleware may have added since the executor saw the error.
func (j *Job) Attribute(outcome *scheduler.Outcome) {
	outcome.Entity, outcome.BreakerKey = j.identity.entity, j.identity.breakerKey
	if outcome.Status == scheduler.Stored && j.breaker.refusal != nil && j.Held == nil {
		outcome.Refused, outcome.Failure = true, j.breaker.cause
	}
	if k := j.breaker.keys; k != nil && outcome.Failure.RetryAfter > 0 && outcome.Status == scheduler.Failed {
		k.mu.Lock()
		defer k.mu.Unlock()
		attempt := scheduler.FailedAttempt{Failure: outcome.Failure, Message: sqldb.EncodeKey(j.claim.Key), Attempts: j.Attempts}
		k.state.Failed(time.Now(), outcome.BreakerKey, attempt)
	}
}

// screen decides for each job that its key's breaker restricts whether the job runs as a probe or is refused. Only the
// first job can be a probe, since no other is sure to run. If the first job is refused and is held already, it needs no
// transaction, and screen returns its refusal.
func (k *KeyBreakers) screen(now time.Time, jobs []*Job) *Failure {
	k.mu.Lock()
	defer k.mu.Unlock()
	for i, job := range jobs {
		key, isHeld := job.identity.breakerKey, job.Held != nil
		if job.breaker.refusal != nil || isHeld && job.Held.Manual || !k.state.Restricts(now, key, isHeld) {
			continue
		}
		mayProbe := k.state.MayProbe(now, key, job.candidate())
		if i > 0 && (mayProbe || isHeld) {
			// Screen this job again after the earlier jobs have run, because they may close the breaker.
			job.startsBatch = true
			break
		}
		if mayProbe {
			k.state.StartProbe(key, isHeld)
			job.breaker.isProbe, job.alone = true, true
			break
		}
		k.refuse(now, job)
	}
	if jobs[0].Held != nil {
		return jobs[0].breaker.refusal
	}
	return nil
}

func (j *Job) candidate() scheduler.Candidate {
	return scheduler.Candidate{Message: sqldb.EncodeKey(j.claim.Key), Attempts: j.Attempts, IsHeld: j.Held != nil}
}

func (k *KeyBreakers) refuse(now time.Time, job *Job) {
	why := "middleware: not attempted, because the circuit breaker of key %q is open: %s"
	key := job.identity.breakerKey
	if !k.state.IsOpen(now, key) {
		why = "middleware: not attempted, because the retries of key %q run one at a time after a timeout: %s"
	}
	refusal := k.state.Refuse(now, key, job.candidate())
	job.breaker.cause = refusal.Last
	job.breaker.refusal = &Failure{
		Err:     fmt.Errorf(why, key, refusal.Last.Text),
		Reason:  heldstore.Failed,
		Retry:   scheduler.Failure{Class: scheduler.OutOfTurn, RetryAfter: refusal.Wait + async.Jitter(refusal.Backoff)},
		refused: true,
	}
}

// recordKeys opens and closes the breakers of the jobs' keys, and ends the probe that screen has started.
func (e *Executor) recordKeys(jobs []*Job, results []Result, started time.Time) {
	now := time.Now()
	for i, result := range results {
		job := jobs[i]
		if job.identity.breakerKey == "" {
			continue
		}
		opened, closed := e.Keys.record(now, job, result, now.Sub(started))
		if !opened && !closed {
			continue
		}
		fields := watermill.LogFields{"handler": e.Route.Handler, "breaker_key": text.ID(job.identity.breakerKey)}
		if opened {
			e.Logger.Error("Circuit breaker of a key is open: its messages are held", text.Loggable(result.Failure.Err), fields)
		} else {
			e.Logger.Info("Circuit breaker of a key is closed", fields)
		}
	}
}

func (k *KeyBreakers) record(now time.Time, job *Job, result Result, took time.Duration) (opened, closed bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	key := job.identity.breakerKey
	if result.Status.IsDurable() || result.Status == Failed && result.Failure.Reason.OutOfTurn() {
		took = 0 // The job has succeeded or has made no call, so its duration does not count.
	}
	if job.breaker.isProbe {
		job.breaker.isProbe = false
		k.state.EndProbe(now, key, job.Held != nil, took)
	}
	if result.Status == Failed {
		attempt := scheduler.FailedAttempt{
			Failure: result.Failure.RetryFor(job.Message.Payload), Took: took, Message: sqldb.EncodeKey(job.claim.Key),
			Attempts: job.Attempts, IsFirst: job.Attempts == 0,
		}
		attempt.TimedOut = attempt.TimedOut || isTimeout(result.Failure.Err) || isTimeout(job.ctx.Err())
		return k.state.Failed(now, key, attempt), false
	}
	return false, result.Status == Processed && k.state.Succeeded(key)
}

// isTimeout recognizes the deadlines of contexts, sockets and HTTP clients.
func isTimeout(err error) bool {
	return err != nil && sqldb.Any(err, func(e interface{ Timeout() bool }) bool { return e.Timeout() })
}

// markRefused marks the steps that are held instead of run because their key's breaker has refused them. Call it after
// the hold check.
func (e *Executor) markRefused(steps []*step) {
	if e.Keys == nil {
		return
	}
	isSequence := e.Policy.Extractors.Position != nil
	blocked := map[string]bool{} // Entities of refused steps, which are not stored yet.
	for _, step := range steps {
		entity, refusal := step.job.identity.entity, step.job.breaker.refusal
		switch {
		case step.blockedBy != "":
		case blocked[entity] && !isSequence:
			step.blockedBy = entity
		case refusal != nil:
			if isSequence && (step.wake || blocked[entity]) {
				// Hold the event as Behind, so that it runs right after its predecessor, without a backoff.
				refusal = &Failure{Err: errBehind, Reason: heldstore.Behind}
			}
			step.status, step.failure, step.wake = Held, refusal, false
			blocked[entity] = entity != ""
		}
	}
}

// holdRefused stores the messages of steps that [Executor.markRefused] has marked, in the transaction that has claimed
// them.
func (e *Executor) holdRefused(ctx context.Context, tx *core.Tx, steps []*step) error {
	if len(steps) == 0 {
		return nil
	}
	table := e.Policy.Store.Held()
	messages := make([]heldstore.Claimed, len(steps))
	for i, step := range steps {
		job := step.job
		snap := e.takeSnapshot(ctx, job.Input, job, step.failure)
		snap.record.Attempts = job.Attempts
		held := e.newRow(&snap, job.Message, step.failure)
		held.Error = table.StorableText(ctx, held.Error)
		messages[i] = heldstore.Claimed{
			Key: job.claim.Key, Message: held, Row: table.NewRow(ctx, held), Pause: step.failure.Retry.RetryAfter,
		}
	}
	return core.HeldIn(tx).InsertAll(ctx, messages)
}
