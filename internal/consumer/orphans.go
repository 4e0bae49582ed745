package consumer

import (
	"context"
	"errors"
	"sync"
	"time"
	"weak"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

const (
	// orphanDelay lets the other handlers of a deployment start before their rows count as orphaned.
	orphanDelay    = 5 * time.Second
	orphanInterval = time.Minute
)

// watchOrphans warns of rows that no instance will process, until ctx ends. Held doctor finds them by itself.
func (c *consumer) watchOrphans(ctx context.Context) {
	for pause := orphanDelay; async.Pause(ctx, pause); pause = orphanInterval {
		c.plugins.orphans.check(ctx, c.config)
	}
}

// orphanWatch is shared by the handlers of a Router, so that one of them checks in each interval.
type orphanWatch struct {
	mu sync.Mutex

	// The keys are weak, because a store can lead to the Router, whose state would then never be dropped.
	byStore map[weak.Pointer[core.Store]]*storeOrphans
}

type storeOrphans struct {
	checkedAt time.Time
	known     map[string]bool
}

func (w *orphanWatch) stateOf(store *core.Store) *storeOrphans {
	if w.byStore == nil {
		w.byStore = map[weak.Pointer[core.Store]]*storeOrphans{}
	}
	key := weak.Make(store)
	if w.byStore[key] == nil {
		w.byStore[key] = &storeOrphans{known: map[string]bool{}}
	}
	return w.byStore[key]
}

func (w *orphanWatch) check(ctx context.Context, config *Config) {
	if !w.mu.TryLock() { // Another handler is checking.
		return
	}
	defer w.mu.Unlock()
	store := config.Execution.Store
	state := w.stateOf(store.Store)
	if time.Since(state.checkedAt) < orphanInterval/2 {
		return
	}
	state.checkedAt = time.Now()
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	warnings, _ := store.OrphanWarnings(ctx, state.known) // The heartbeats report an outage.
	for _, warning := range warnings {
		config.Logger.Error("Check the set-up", errors.New(warning), nil)
	}
}
