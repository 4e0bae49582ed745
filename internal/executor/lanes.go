package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// Held messages wait in lanes, which the column entity names. A lane is an entity, or under KeepOrder a partition key:
// a message whose entity cannot be read blocks all messages with its partition key. Each of those moves to the lane of
// its entity if it is held again. An entity's lane therefore always has older messages than its partition key's lane.
const partitionLanePrefix = core.PartitionLanePrefix

func partitionLane(msg *message.Message) string {
	if key := msg.Metadata[envelope.PartitionKey]; key != "" {
		return partitionLanePrefix + key
	}
	return ""
}

// laneFor returns the lane that a failed message blocks, or "" for none, and its position there.
func (e *Executor) laneFor(id *identity, msg *message.Message, failure *Failure) (lane string, position int64) {
	extractors := &e.Policy.Extractors
	switch {
	case extractors.Entity == nil, blocksNothing(failure.Reason):
		return "", 0
	case failure.Reason == core.Permanent && errors.Is(failure.Err, producer.ErrFenced): // Its successor goes on.
		return "", 0
	case extractors.Position != nil && id.sequenceNumber() < 1: // Later events wait for its number anyway.
		return "", 0
	case extractors.Position != nil:
		return id.entity, id.sequenceNumber()
	case id.entity != "", failure.Reason == core.NoEntity:
		return id.entity, 0
	}
	return partitionLane(msg), 0
}

// queueBehind puts a new row behind the held messages that must come first. Its attempt may have failed before the
// hold check. Earlier messages are all stored by now, and a lane that empties meanwhile is still a correct place.
func (e *Executor) queueBehind(ctx context.Context, row *core.Held) error {
	if row.Entity == "" || e.Policy.Extractors.Position != nil {
		return nil
	}
	for _, lane := range slices.Compact([]string{cmp.Or(partitionLane(row.Message), row.Entity), row.Entity}) {
		position, occupied, err := e.Policy.Store.LaneEnd(ctx, e.Route.Handler, lane)
		if err != nil {
			return err
		}
		if occupied {
			row.Entity, row.Position = lane, position
			break
		}
	}
	return nil
}

// blocksNothing reports whether a message held for reason is not known to be a new event.
func blocksNothing(reason core.Reason) bool {
	return reason == core.NoKey || reason == core.Conflict || reason == core.TooOld
}

// checkHolds finds the steps whose lanes have held messages. It must run after the claim, in a later statement.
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
			blocked, err := tx.HeldBefore(ctx, entity, first.job.Held.ID)
			if blocked {
				first.blockedBy = entity
			}
			return err
		}
	}

	lanes := make([]string, 0, 2*len(steps))
	for _, step := range steps {
		lanes = append(lanes, step.job.identity.entity)
		if lane := partitionLane(step.job.Message); lane != "" && !isSequence {
			lanes = append(lanes, lane)
		}
	}
	occupied, err := tx.OccupiedLanes(ctx, lanes)
	if err != nil || len(occupied) == 0 {
		return err
	}
	for _, step := range steps {
		switch entity, partition := step.job.identity.entity, partitionLane(step.job.Message); {
		case isSequence: // The numbers decide.
			step.wake = occupied[entity]
		case occupied[partition]:
			step.blockedBy = partition
		case occupied[entity]:
			step.blockedBy = entity
		}
	}
	return nil
}

// AssignLanes gives a lane to the messages that were held before the handler had KeepOrder, or had it with this entity
// function, so that new events do not overtake them. It returns an error if that is impossible.
func (e *Executor) AssignLanes(ctx context.Context) error {
	if e.Policy.Extractors.Entity == nil || e.Policy.Extractors.Position != nil {
		return nil
	}
	store := e.Policy.Store
	ends, err := store.HeldAtEnds(ctx, e.Route.Handler)
	if err != nil {
		return err
	}
	entityChanged := slices.ContainsFunc(ends, func(row core.Held) bool {
		entity := e.storedEntity(ctx, &row)
		return entity != "" && sqldb.EncodeKey(entity) != row.Entity && !HeldInput(&row).record.Unreached
	})
	return store.EachHeld(ctx, e.Route.Handler, entityChanged, func(row core.Held) error {
		return e.assignLane(ctx, &row)
	})
}

func (e *Executor) assignLane(ctx context.Context, row *core.Held) error {
	record := HeldInput(row).record
	hasNoLaneOnPurpose := row.Entity == "" && (record.Ordered || strings.Contains(row.Error, producer.ErrFenced.Error()))
	if hasNoLaneOnPurpose || row.Entity != "" && row.Entity == sqldb.EncodeKey(partitionLane(row.Message)) {
		return nil
	}
	if lane := cmp.Or(e.storedEntity(ctx, row), partitionLane(row.Message)); lane != "" {
		return e.Policy.Store.MoveHeld(ctx, *row, lane, 0)
	}
	const remedy = "KeepOrder cannot tell the entity of messages that were held before it was added, so later events " +
		"can overtake them: retry or skip the handler's held messages first"
	if record.inferred || row.Entity != "" { // It may have been held under the same options, which must still start.
		e.Warn(remedy)
		return nil
	}
	return fmt.Errorf("middleware: handler %q, held message %d: %s", e.Route.Handler, row.ID, remedy)
}

// storedEntity reads the entity of a held message without the middlewares. It returns "" if that fails.
func (e *Executor) storedEntity(ctx context.Context, row *core.Held) string {
	in := HeldInput(row)
	id := in.known()
	_ = e.supervise(context.WithoutCancel(ctx), func() error {
		row.Message.SetContext(e.RestoreContext(ctx, &in))
		e.extract(row.Message, &id, false)
		return nil
	})
	return id.entity
}
