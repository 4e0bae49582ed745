package core

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// ControlsStep is the schema step that adds the table handler_controls.
const ControlsStep = 2

// controlsMaxAge is how long one query serves all handlers of a store.
const controlsMaxAge = 500 * time.Millisecond

// Controls is what operators have set for a handler, on all instances.
type Controls struct {
	Paused        bool
	BreakerResets int64 // grows by one with each request to close the circuit breaker
}

type controlsCache struct {
	lock      chan struct{} // not a mutex, so that a caller can stop waiting for another caller's query
	readAt    time.Time
	byHandler map[string]Controls
}

// Controls returns a handler's controls as of at most half a second ago. They are zero while the schema lacks
// [ControlsStep]. After an error, keep the last known values. It is safe for concurrent use.
func (s Engine) Controls(ctx context.Context, handler string) (Controls, error) {
	if s.SchemaStep() < ControlsStep {
		return Controls{}, nil
	}
	cache := &s.controls
	select {
	case cache.lock <- struct{}{}:
		defer func() { <-cache.lock }()
	case <-ctx.Done():
		return Controls{}, ctx.Err()
	}
	if time.Since(cache.readAt) >= controlsMaxAge {
		all, err := readControls(ctx, s.db)
		if err != nil {
			return Controls{}, err
		}
		cache.byHandler, cache.readAt = all, time.Now()
	}
	return cache.byHandler[sqldb.EncodeKey(handler)], nil
}

// readControls returns the controls of all handlers that have any, by their stored names.
func readControls(ctx context.Context, db *sqldb.Database) (map[string]Controls, error) {
	all := map[string]Controls{}
	rows, err := db.QueryContext(ctx, db.Bind("SELECT consumer_name, paused, breaker_resets FROM {handler_controls}"))
	err = sqldb.EachRow(rows, err, func() error {
		var handler string
		var c Controls
		err := rows.Scan(&handler, &c.Paused, &c.BreakerResets)
		all[handler] = c
		return err
	})
	return all, err
}
