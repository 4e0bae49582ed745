package sim_test

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

// retryParked does what an operator would do once the faults are over. It retries only messages that have a reason to
// wait for a person: any other that is never retried must show as a stall.
func (w *world) retryParked(ctx context.Context) error {
	expected := "reason = 'permanent' AND error LIKE '%" + errPermanent.Error() + "%'"
	if w.scenario.service.retry.MaxAttempts > 0 {
		expected += " OR reason = 'failed'"
	}
	if w.scenario.service.remembers {
		expected += " OR reason = 'permanent' AND error LIKE '%remember%'"
	}
	if w.crashes.Load() >= 3 {
		expected += " OR reason = 'crashing'"
	}
	if !w.tryLockDatabase() {
		return nil // The next step looks again.
	}
	ids := column[int64](w.db, "SELECT id FROM held_messages WHERE due_at IS NULL AND ("+expected+")")
	w.unlockDatabase()
	if len(ids) == 0 {
		return nil
	}

	w.history.add("operator retries parked messages")
	return w.operate(ctx, func(store *deduplicator.Store) error {
		plan, err := operate.Preview(ctx, store, operate.Retry, operate.Filter{IDs: ids})
		if err == nil {
			_, _, err = operate.Do(ctx, store, plan, "operator", "the fault is fixed")
		}
		return err
	})
}

// pause pauses the handler for d.
func (w *world) pause(d time.Duration) {
	if w.changeHandler(operate.Pause) {
		w.reach(pause)
		w.resumeAt = w.now() + d
	}
}

func (w *world) resumeIfDue() {
	if w.resumeAt > 0 && w.now() >= w.resumeAt && w.changeHandler(operate.Resume) {
		w.resumeAt = 0
	}
}

// changeHandler reports whether it succeeded. It fails while a handler that hangs has the database's lock.
func (w *world) changeHandler(action operate.Action) bool {
	ctx := w.t.Context()
	err := w.operate(ctx, func(store *deduplicator.Store) error {
		return operate.ChangeHandler(ctx, store, action, "stock", "operator", "maintenance")
	})
	w.history.addEntry(entry{words: []string{"operator:", string(action)}, err: err})
	return err == nil
}

// operate gives do a store whose connections have no faults.
func (w *world) operate(ctx context.Context, do func(*deduplicator.Store) error) (err error) {
	db := sql.OpenDB(connector{&instance{world: w, name: "operator"}})
	defer func() { err = errors.Join(err, db.Close()) }()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		return err
	}
	return do(store)
}
