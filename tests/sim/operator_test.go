package sim_test

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

// retryParked does what an operator would do once the faults are over. It retries only messages that have a reason to
// wait for a person: any other that is never retried must show as a stall.
func (w *world) retryParked(ctx context.Context) (err error) {
	expected := "reason = 'permanent' AND error LIKE '%" + errPermanent.Error() + "%'"
	if w.scenario.service.retry.MaxAttempts > 0 {
		expected += " OR reason = 'failed'"
	}
	if w.crashes.Load() >= 3 {
		expected += " OR reason = 'crashing'"
	}
	select {
	case w.dbLock <- struct{}{}:
	default:
		return nil // The next step looks again.
	}
	ids := column[int64](w.db, "SELECT id FROM held_messages WHERE due_at IS NULL AND ("+expected+")")
	<-w.dbLock
	if len(ids) == 0 {
		return nil
	}

	w.history.add("operator retries parked messages")
	db := sql.OpenDB(connector{&instance{world: w, name: "operator"}})
	defer func() { err = errors.Join(err, db.Close()) }()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		return err
	}
	for _, id := range ids {
		plan, failure := operate.Preview(ctx, store, operate.Retry, operate.Filter{IDs: []int64{id}})
		if failure == nil {
			_, _, failure = operate.Do(ctx, store, plan, "operator", "the fault is fixed")
		}
		err = errors.Join(err, failure)
	}
	return err
}
