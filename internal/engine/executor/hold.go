package executor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// Hold describes a message that is to be stored after a failure.
type Hold struct {
	Input *Input

	// Job is the last attempt that passed the middlewares, or nil.
	Job *Job

	Failure  *Failure
	Attempts int
	Started  time.Time // of the last attempt

	// RetryIn is the delay before the next attempt. If it is negative, the message waits for an operator.
	RetryIn time.Duration

	// See describeConflict.
	conflict *conflictRecord
	variant  string
}

// Hold stores a message from the broker, or records the failure of one that is held already. After an error the
// message must not be acked.
func (e *Executor) Hold(ctx context.Context, h Hold) error {
	store := e.insertHeld
	if h.Input.Held != nil {
		store = e.updateHeld
	}
	if h.Failure.Reason == heldstore.Behind {
		h.RetryIn = 0 // The message runs as soon as no earlier event of its entity is held.
	}
	err := e.describeConflict(ctx, &h)
	if err == nil {
		err = store(ctx, h)
	}
	e.logHold(h, err)
	return err
}

// insertHeld claims the message and stores it. Nothing is stored if it turns out to be a duplicate.
func (e *Executor) insertHeld(ctx context.Context, h Hold) error {
	msg := h.Input.Message
	snap := e.takeSnapshot(ctx, h.Input, h.Job, h.Failure)
	snap.record.Attempts, snap.record.Conflict = h.Attempts, h.conflict
	row := e.newRow(&snap, msg, h.Failure)
	waiter := heldstore.Waiter{Entity: snap.identity.entity, PartitionLane: e.partitionLane(msg)}
	place, err := e.queueBehind(ctx, waiter, heldstore.Place{Lane: row.Entity, Position: row.Position})
	if err != nil {
		return err
	}
	row.Entity, row.Position = place.Lane, place.Position

	surrogate := heldstore.OwnKey(msg) + h.variant

	// Before the middlewares, different messages may seem to have one key, and only a fingerprint tells them apart.
	isIdentified := snap.identity.key != "" && (h.Job != nil || snap.identity.fingerprint != nil)
	if isIdentified && h.Failure.Reason != heldstore.Conflict && !h.Failure.keyRecorded {
		claim := core.Claim{Handler: e.Route.Handler, Key: snap.identity.key, Fingerprint: snap.identity.fingerprint}
		err := e.Policy.Store.HoldMessage(ctx, claim, row, h.RetryIn)
		if err == nil && h.Job == nil {
			err = e.checkProvisionalKey(ctx, claim, msg)
			surrogate += fmt.Sprintf("%q", envelope.KeyFields(msg)) // Two messages may differ only in these fields.
		}
		if !errors.Is(err, core.ErrConflict) && !errors.Is(err, core.ErrUnstorable) {
			return err
		}
		snap.record.AgeUnchecked = true
		row.Message = snap.message(msg)
		isReplaced, err := e.isReplacedOriginal(ctx, msg, &snap.identity)
		if err != nil {
			return err
		}
		if isReplaced {
			snap.record.Conflict = &conflictRecord{Key: sqldb.EncodeKey(claim.Key), Fingerprint: claim.Fingerprint}
			row = e.newRow(&snap, msg, replacedFailure(h.Failure))
		}
	}
	// The key is missing, taken or unusable, so claim a surrogate key, derived from the message. That keeps redeliveries
	// from being held twice.
	if h.Failure.keyRecorded {
		row.Key = snap.identity.key
	}
	return e.Policy.Store.HoldMessage(ctx, core.Claim{Handler: e.Route.Handler, Key: surrogate}, row, h.RetryIn)
}

// checkProvisionalKey returns ErrConflict if msg's provisional key, the one read before the middlewares, is also the
// provisional key of a stored message with other metadata, or has just been released. The middlewares may give the two
// messages different keys, so msg need not be a duplicate.
func (e *Executor) checkProvisionalKey(ctx context.Context, claim core.Claim, msg *message.Message) error {
	originals, err := e.Policy.Store.Originals(ctx, []core.Claim{claim})
	if err != nil {
		return err
	}
	if len(originals) > 0 {
		original := HeldInput(&originals[0].Held)
		if original.record().Unreached && differs(msg, original.Message) {
			return core.ErrConflict
		}
		return nil
	}
	recorded, err := e.Policy.Store.Recorded(ctx, []core.Claim{claim})
	if err == nil && !recorded[0] {
		return core.ErrConflict
	}
	return err
}

func (e *Executor) newRow(snap *snapshot, msg *message.Message, failure *Failure) heldstore.Message {
	row := heldstore.Message{
		Topic: e.Route.SubscribeTopic, Reason: failure.Reason, Message: snap.message(msg),
		Error: withBreakerKey(failure.description(), snap.identity.breakerKey),
	}
	place := e.placeFor(&snap.identity, msg, failure)
	row.Entity, row.Position = place.Lane, place.Position
	row.StartsSequence = e.Policy.StartAtFirstSeen && row.Position > 0
	return row
}

// updateHeld records what a retry has found out, and schedules the next one.
func (e *Executor) updateHeld(ctx context.Context, h Hold) error {
	row := *h.Input.Held
	if h.Failure.refused && row.Reason == heldstore.Failed && !h.Input.record().Unread {
		// The key's breaker has refused the retry, so there is nothing new to record.
		return e.Policy.Store.Held().Reschedule(ctx, row, h.RetryIn)
	}
	if h.Failure.Reason == heldstore.Unknown {
		// The message must wait for an operator, so update its row although the handler's own commit has changed it.
		row.IfUnchanged = false
	}
	if h.Job != nil {
		if err := e.updateIdentity(ctx, h, &row); err != nil {
			return err
		}
	} else if err := e.notePassed(ctx, h.Input, row); err != nil {
		return err
	}
	row.Reason, row.Error = h.Failure.Reason, h.Failure.description()
	if h.Job != nil {
		row.Error = withBreakerKey(row.Error, h.Job.identity.breakerKey)
	}
	return e.Policy.Store.Held().Postpone(ctx, row, time.Since(h.Started), h.RetryIn)
}

func (e *Executor) updateIdentity(ctx context.Context, h Hold, row *heldstore.Message) error {
	store, reason := e.Policy.Store, h.Failure.Reason
	snap := e.takeSnapshot(ctx, h.Input, h.Job, h.Failure)
	snap.record.Attempts, snap.record.Conflict = h.Attempts-(row.Attempts+1), h.conflict

	// Update the key before the record: until the record is updated, the key in the row counts as provisional.
	key := h.Job.claim.Key
	hasKey := key != "" && sqldb.EncodeKey(key) == row.Key
	if !hasKey && key != "" && reason != heldstore.Conflict {
		var err error
		hasKey, err = store.RekeyHeld(ctx, h.Job.claim, *row)
		if err != nil && !errors.Is(err, core.ErrConflict) && !errors.Is(err, core.ErrUnstorable) {
			return err
		}
	}
	if !hasKey {
		snap.record.Unreached, snap.record.AgeUnchecked = h.Input.record().Unreached, h.Input.mayBeTooOld()
	}
	if err := store.Held().Annotate(ctx, *row, snap.fields()); err != nil {
		return err
	}
	if !hasKey && row.Entity == "" {
		// A copy of a message that a correction has replaced stays out of its entity's lane.
		if isReplaced, err := e.isReplacedOriginal(ctx, row.Message, &snap.identity); isReplaced || err != nil {
			return err
		}
	}
	return e.updatePlace(ctx, row, &snap.identity, h.Failure)
}

// updatePlace moves a held message once its entity is known, or it turns out to block nothing.
func (e *Executor) updatePlace(ctx context.Context, row *heldstore.Message, id *identity, failure *Failure) error {
	place := e.placeFor(id, row.Message, failure)
	isIdentified := place.Lane != "" && place.Lane == id.entity
	leavesLane := failure.Reason == heldstore.TooOld || failure.Reason == heldstore.Conflict || e.isTieOutsideSequence(failure)
	if !isIdentified && !leavesLane {
		return nil
	}
	if isIdentified && e.Policy.Extractors.Position == nil && sqldb.EncodeKey(place.Lane) == row.Entity {
		return nil // The message keeps its lane, and also its position, which Sequence may have set.
	}
	place, err := e.queueBehind(ctx, heldstore.Waiter{Entity: id.entity, ID: row.ID}, place)
	if err != nil {
		return err
	}
	return e.Policy.Store.Held().Move(ctx, *row, place.Lane, place.Position)
}

// updateLanes stores the messages of the steps that are to be held, and wakes the held messages that wait for a step.
// It keeps the steps' order.
func (e *Executor) updateLanes(ctx context.Context, tx *core.Tx, steps []*step) error {
	// Steps that a breaker has refused are stored together, but before another step reads a lane that they may be in.
	var refused []*step
	for _, step := range steps {
		isBehind := step.status == Held && step.blockedBy != ""
		if step.wake || isBehind {
			if err := e.holdRefused(ctx, tx, refused); err != nil {
				return err
			}
			refused = nil
		}
		if step.wake {
			if err := core.HeldIn(tx).Wake(ctx, step.job.identity.entity); err != nil {
				return err
			}
		}
		if isBehind {
			if err := e.holdBehind(ctx, tx, step); err != nil {
				return err
			}
		} else if step.status == Held {
			refused = append(refused, step)
		}
	}
	return e.holdRefused(ctx, tx, refused)
}

// holdBehind stores a message behind the held ones of its lane, in the transaction that has claimed it.
func (e *Executor) holdBehind(ctx context.Context, tx *core.Tx, step *step) error {
	job := step.job
	snap := e.takeSnapshot(ctx, job.Input, job, step.failure)
	row := e.newRow(&snap, job.Message, step.failure)
	return core.HeldIn(tx).HoldLast(ctx, job.claim.Key, row, step.blockedBy)
}

// persistence is how long holdPersistently goes on after its context has ended.
const persistence = 15 * time.Second

// holdPersistently retries until the message is held, and reports whether it is.
func (e *Executor) holdPersistently(ctx context.Context, job *Job, failure *Failure) bool {
	detached, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(persistence, cancel) })()
	hold := Hold{Input: job.Input, Job: job, Failure: failure, Attempts: 1, RetryIn: scheduler.Never}
	for e.Hold(detached, hold) != nil {
		if !async.Pause(detached, time.Second) {
			return false
		}
	}
	return true
}

// reclaim updates the claim of a held message with what has changed since it was held.
func (e *Executor) reclaim(ctx context.Context, tx *core.Tx, step *step) error {
	job := step.job
	if job.record().Unreached {
		// The stored fingerprint was taken before a middleware could decode the message.
		return tx.SetFingerprint(ctx, job.claim)
	}
	if job.newKey == "" {
		return nil
	}
	// A duplicate that arrives after the key function has changed is known by its new key.
	claim := core.Claim{Handler: job.claim.Handler, Key: job.newKey, Fingerprint: job.claim.Fingerprint}
	isDuplicate, err := tx.ClaimAlias(ctx, claim)
	if isDuplicate {
		step.status = Duplicate
	}
	return err
}
