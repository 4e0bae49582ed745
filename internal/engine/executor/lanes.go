package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/guards"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// Held messages wait in lanes, which the column entity names. A lane is an entity, or under KeepOrder a partition key:
// a message whose entity cannot be read blocks all messages with its partition key, and those block their entities.
// The first message of a partition key's lane is checked again, and moves to the next lane that has older messages.

func (e *Executor) partitionLane(msg *message.Message) string {
	return e.Policy.Store.Held().PartitionLane(msg.Metadata[envelope.PartitionKey])
}

// placeFor returns the lane that a failed message blocks, if any, and its position there.
func (e *Executor) placeFor(id *identity, msg *message.Message, failure *Failure) heldstore.Place {
	extractors := &e.Policy.Extractors
	switch {
	case extractors.Entity == nil, failure.Reason.BlocksNothing(), e.isTieOutsideSequence(failure):
		return heldstore.Place{}
	case failure.Reason == heldstore.Permanent && errors.Is(failure.Err, producer.ErrFenced):
		// A fenced producer's message must not block the producer that has succeeded it.
		return heldstore.Place{}
	case extractors.Position != nil && id.sequenceNumber() < 1:
		// The message has no valid sequence number. Later events wait for the missing number anyway.
		return heldstore.Place{}
	case extractors.Position != nil:
		return heldstore.Place{Lane: id.entity, Position: id.sequenceNumber()}
	case id.entity != "", failure.Reason == heldstore.NoEntity:
		return heldstore.Place{Lane: id.entity}
	}
	return heldstore.Place{Lane: e.partitionLane(msg)}
}

// isTieOutsideSequence reports whether a failure is an equal version that blocks nothing, since any newer version replaces
// it. In a sequence it keeps its place, because only skipping it there lets its successors run.
func (e *Executor) isTieOutsideSequence(failure *Failure) bool {
	return e.Policy.Extractors.Position == nil && errors.Is(failure.Err, guards.ErrTie)
}

// queueBehind returns the lane and position for a failed message: behind the held messages that must come first, or
// else fallback. It has to look for them, because the attempt may have failed before the hold check.
func (e *Executor) queueBehind(
	ctx context.Context, waiter heldstore.Waiter, fallback heldstore.Place,
) (heldstore.Place, error) {
	if fallback.Lane == "" || e.Policy.Extractors.Position != nil {
		return fallback, nil
	}
	place, err := e.Policy.Store.Held().ReservePlace(ctx, e.Route.Handler, waiter)
	return cmp.Or(place, fallback), err
}

// checkHolds finds the steps whose lanes have held messages. It must not run before the claim.
func (e *Executor) checkHolds(ctx context.Context, tx *core.Tx, steps []*step) error {
	if e.Policy.Extractors.Entity == nil {
		return nil
	}
	isSequence := e.Policy.Extractors.Position != nil
	if first := steps[0]; first.job.Held != nil {
		entity := first.job.identity.entity
		if first.job.Held.Entity == sqldb.EncodeKey(entity) {
			return nil // Only the first message of a lane is retried.
		}
		if !isSequence {
			place, err := core.HeldIn(tx).PlaceOf(ctx, heldstore.Waiter{Entity: entity, ID: first.job.Held.ID})
			first.blockedBy = place.Lane
			return err
		}
	}

	waiters := make([]heldstore.Waiter, len(steps))
	for i, step := range steps {
		waiters[i] = e.waiterOf(step.job)
	}
	states, err := laneStates(ctx, tx, waiters)
	if err != nil {
		return err
	}
	queued := map[string]string{} // The lane of each entity's last blocked step, which is not stored yet.
	for i, step := range steps {
		if isSequence {
			// Under Sequence, the numbers decide the order. Held events do not block this step, but may be waiting for it.
			step.wake = states[i].Entity
			continue
		}
		step.blockedBy, err = blockingLane(ctx, tx, waiters[i], states[i], queued[waiters[i].Entity])
		if err != nil {
			return err
		}
		if step.blockedBy != "" {
			queued[waiters[i].Entity] = step.blockedBy
		}
	}
	return nil
}

// waiterOf names the lanes in which held messages would come before a job.
func (e *Executor) waiterOf(job *Job) heldstore.Waiter {
	waiter := heldstore.Waiter{Entity: job.identity.entity}
	if e.Policy.Extractors.Position == nil {
		waiter.PartitionLane = e.partitionLane(job.Message)
	}
	return waiter
}

// laneStates runs the hold check, or returns its result if the claim's statement has included it.
func laneStates(ctx context.Context, tx *core.Tx, waiters []heldstore.Waiter) ([]heldstore.LaneState, error) {
	if state, checked := core.CheckedLanes(tx); checked {
		return []heldstore.LaneState{state}, nil
	}
	return core.HeldIn(tx).LaneStates(ctx, waiters)
}

// blockingLane returns the lane in which a message from the broker must wait, or "".
func blockingLane(
	ctx context.Context, tx *core.Tx, w heldstore.Waiter, state heldstore.LaneState, queued string,
) (string, error) {
	switch {
	case state.Partition:
		return w.PartitionLane, nil
	case queued != "":
		return queued, nil
	case state.Linked:
		place, err := core.HeldIn(tx).PlaceOf(ctx, heldstore.Waiter{Entity: w.Entity})
		return place.Lane, err
	case state.Entity:
		return w.Entity, nil
	}
	return "", nil
}

// AssignLanes gives a lane to the messages that were held before the handler had KeepOrder, or before its entity
// function changed, so that new events do not overtake them. It returns an error if that is impossible, and
// [core.ErrUnavailable] if a statement fails.
func (e *Executor) AssignLanes(ctx context.Context) error {
	if e.Policy.Extractors.Entity == nil || e.Policy.Extractors.Position != nil {
		return nil
	}
	store := e.Policy.Store
	ends, err := store.Held().AtLaneEnds(ctx, e.Route.Handler)
	if err != nil {
		return fmt.Errorf("%w: %w", core.ErrUnavailable, err)
	}
	entityChanged := slices.ContainsFunc(ends, func(row heldstore.Message) bool {
		entity := e.storedIdentity(ctx, &row).entity
		return entity != "" && sqldb.EncodeKey(entity) != row.Entity && !HeldInput(&row).stored.Unreached
	})
	err = store.Held().EachNewEvent(ctx, e.Route.Handler, entityChanged, func(row heldstore.Message) error {
		return e.assignLane(ctx, &row)
	})
	if err != nil && !errors.Is(err, errUnknownEntity) {
		return fmt.Errorf("%w: %w", core.ErrUnavailable, err)
	}
	return err
}

var errUnknownEntity = errors.New("KeepOrder cannot tell the entity of messages that were held before it was added, " +
	"so later events can overtake them: retry or skip the handler's held messages first")

func (e *Executor) assignLane(ctx context.Context, row *heldstore.Message) error {
	record := HeldInput(row).stored
	blocksNothing := strings.Contains(row.Error, producer.ErrFenced.Error()) || strings.Contains(row.Error, guards.ErrTie.Error())
	hasNoLaneOnPurpose := row.Entity == "" && (record.Ordered || blocksNothing)
	if hasNoLaneOnPurpose || strings.HasPrefix(row.Entity, heldstore.PartitionLanePrefix) {
		return nil
	}
	if lane := cmp.Or(e.storedIdentity(ctx, row).entity, e.partitionLane(row.Message)); lane != "" {
		return e.Policy.Store.Held().Move(ctx, *row, lane, 0)
	}
	if record.inferred || row.Entity != "" {
		// Only warn: the message may have been held under the current options, and an unchanged service must still start.
		e.Warn(errUnknownEntity.Error())
		return nil
	}
	return fmt.Errorf("middleware: handler %q, held message %d: %w", e.Route.Handler, row.ID, errUnknownEntity)
}

// storedIdentity reads as much of a held message as the extractors can without the middlewares.
func (e *Executor) storedIdentity(ctx context.Context, row *heldstore.Message) identity {
	in := HeldInput(row)
	id := in.known()
	_ = e.supervise(context.WithoutCancel(ctx), func() error {
		row.Message.SetContext(e.RestoreContext(ctx, &in))
		e.extract(row.Message, &id, false)
		return nil
	})
	return id
}

// The functions below let an entity's held events run soon after the event that they wait for is done.

// mustRetryAlone reports whether the retry of a held job needs statements that only a single claim has.
func (j *Job) mustRetryAlone() bool {
	isInOwnLane := j.Held.Entity != "" && j.Held.Entity == sqldb.EncodeKey(j.identity.entity)
	keyIsSettled := j.hasStoredKey() && j.Held.Key == j.claim.Key && j.newKey == ""
	return !isInOwnLane || !keyIsSettled || j.claim.CheckAge
}

// checkLaneFront returns [heldstore.ErrChanged] unless the held messages of a transaction are the first of their lane.
// They may have been read together with earlier messages, which may have stayed held since.
func checkLaneFront(ctx context.Context, tx *core.Tx, steps []*step) error {
	if len(steps) == 1 && !steps[0].job.Follows {
		return nil
	}
	taken := make([]*heldstore.Message, len(steps))
	for i, step := range steps {
		taken[i] = step.job.Held
	}
	return core.HeldIn(tx).CheckFront(ctx, taken)
}

// wakeSuccessors makes the held successors of committed events due, under Sequence. The transaction's hold check misses
// a successor that is held while the transaction runs. If the transaction was fast, that successor's first retry comes
// after the commit anyway, so healthy traffic needs no further statement.
func (e *Executor) wakeSuccessors(ctx context.Context, t *transaction) {
	if e.Policy.Extractors.Position == nil || t.duplicate {
		return
	}
	wasSlow := time.Since(t.started) > scheduler.FirstOutOfTurnRetry/2
	var entities []string
	for _, step := range t.progress.steps[:t.progress.done] {
		if step.wake || wasSlow && step.status != Held && step.job.Held == nil {
			entities = append(entities, step.job.identity.entity)
		}
	}
	if len(entities) == 0 {
		return
	}
	const timeout = time.Second // It is short, because the acks wait for this statement.
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	slices.Sort(entities)
	// After an error, the successors still run when their backoff ends.
	_ = e.Policy.Store.Held().WakeFirst(ctx, e.Route.Handler, slices.Compact(entities))
}
