package executor

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// KeyBreakers are the circuit breakers of a handler's keys. The executor has them, and not the event loop, because a
// key is known only after the middlewares, and a refused message is held within its group's transaction.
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

// keyState is what a job has to do with the breaker of its key.
type keyState struct {
	key     string // As it would be stored, so that its length is bounded.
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
	key, err := call(e, func(msg *message.Message) (string, error) { return extractor(msg), nil }, job.msg)
	job.identity.fail(heldstore.Failed, err)
	if key != "" {
		job.breaker.key = sqldb.EncodeKey(key)
	}
}

// Attribute adds to the outcome of a job what the handler's circuit breaker needs to know.
func (j *Job) Attribute(outcome *scheduler.Outcome) {
	outcome.Entity, outcome.BreakerKey = j.identity.entity, j.breaker.key
	if outcome.Status == scheduler.Stored && j.breaker.refusal != nil && j.Held == nil {
		outcome.Refused, outcome.Failure = true, j.breaker.cause
	}
}

// screen decides for each job whose key's breaker is open whether it is a probe or is refused. It returns the refusal
// of the first job if that is held already: it needs no transaction.
func (k *KeyBreakers) screen(now time.Time, jobs []*Job) *Failure {
	k.mu.Lock()
	defer k.mu.Unlock()
	for i, job := range jobs {
		state, isHeld := &job.breaker, job.Held != nil
		isDecided := state.isProbe || state.refusal != nil
		if isDecided || isHeld && job.Held.Manual || !k.state.IsOpen(now, state.key) {
			continue
		}
		if isHeld && i > 0 { // The message before it may close the breaker.
			job.startsBatch = true
			break
		}
		refusal := k.state.Probe(now, state.key, isHeld)
		if refusal == nil {
			state.isProbe, job.alone = true, true
			continue
		}
		state.cause = refusal.Last
		state.refusal = &Failure{
			Err: fmt.Errorf("middleware: not attempted, because the circuit breaker of key %q is open: %s",
				state.key, refusal.Last.Cause),
			Reason:  heldstore.Failed,
			Retry:   scheduler.Failure{Class: scheduler.OutOfTurn, RetryAfter: async.Jitter(refusal.RetryIn)},
			refused: true,
		}
	}
	if jobs[0].Held != nil {
		return jobs[0].breaker.refusal
	}
	return nil
}

// recordKeys opens and closes the breakers of the jobs' keys.
func (e *Executor) recordKeys(jobs []*Job, results []Result, started time.Time) {
	now := time.Now()
	for i, result := range results {
		job := jobs[i]
		if job.breaker.key == "" {
			continue
		}
		opened, closed := e.Keys.record(now, job, result, now.Sub(started))
		if !opened && !closed {
			continue
		}
		fields := watermill.LogFields{"handler": e.Route.Handler, "breaker_key": text.ID(job.breaker.key)}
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
	if result.Status == Processed {
		return false, k.state.Succeeded(job.breaker.key)
	}
	if result.Status != Failed {
		return false, false
	}
	if job.breaker.isProbe && job.Held == nil {
		k.state.LiveProbeFailed(now, took)
	}
	return k.state.Failed(now, job.breaker.key, result.Failure.Retry, job.Attempts == 0), false
}

// markRefused finds the steps that are held instead of run because of their key. It follows the hold check.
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
			if isSequence && (step.wake || blocked[entity]) { // It then follows its predecessor without a backoff.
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
