package executor

import (
	"context"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// What lets the later events of an entity follow quickly once the one that they wait for is done.

// mustRetryAlone reports whether the retry of a held job needs statements that only a single claim has.
func (j *Job) mustRetryAlone() bool {
	isInOwnLane := j.Held.Entity != "" && j.Held.Entity == sqldb.EncodeKey(j.identity.entity)
	keyIsSettled := j.hasStoredKey() && j.Held.Key == j.claim.Key && j.newKey == ""
	return !isInOwnLane || !keyIsSettled || j.claim.CheckAge
}

// checkLaneFront returns [heldstore.ErrChanged] unless the held messages of a transaction are the first of their lane.
// Followers were read together with messages before them, which may have stayed held since.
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

// wakeSuccessors follows a commit under Sequence. The transaction's own check misses an event that is held while it
// runs. After a fast transaction that event's first retry comes late enough, so healthy traffic needs no statement.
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
	const timeout = time.Second // The acks wait for it.
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	slices.Sort(entities)
	_ = e.Policy.Store.Held().WakeFirst(ctx, e.Route.Handler, slices.Compact(entities)) // Their backoff ends anyway.
}
