package sqlshard

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
)

// responses returns a step that gets a response after each of the waits.
func responses(waits ...time.Duration) func(context.Context, func()) error {
	return func(ctx context.Context, progress func()) error {
		for _, wait := range waits {
			if !async.Pause(ctx, wait) {
				return ctx.Err()
			}
			progress()
		}
		return nil
	}
}

func TestWatchdogLetsALongStepRunWhileResponsesArrive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w watchdog
		require.NoError(t, w.run(t.Context(), responses(29*time.Second, 29*time.Second, 29*time.Second)))
	})
}

func TestWatchdogWaitsLongerUntilASlowStepSucceeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w watchdog
		slow := responses(100 * time.Second)
		require.EqualError(t, w.run(t.Context(), slow), "the database has not responded for 30s")
		require.EqualError(t, w.run(t.Context(), slow), "the database has not responded for 1m0s")
		require.NoError(t, w.run(t.Context(), slow))
		require.NoError(t, w.run(t.Context(), slow))

		require.NoError(t, w.run(t.Context(), responses(time.Second)))
		require.EqualError(t, w.run(t.Context(), slow), "the database has not responded for 30s")
	})
}

func TestWatchdogDoesNotBlameTheDatabaseForACancellation(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.Equal(t, context.Canceled, new(watchdog).run(ctx, responses(time.Hour)))
}

func TestStepIsLoggedOnlyWhileItOutlivesItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := logs.NewRecorder()
		r := &reader{Subscription: prefetch.Subscription{Logger: log}}
		step, cancel := context.WithCancel(t.Context())
		slow, prompt, hanging := r.reportHang(step), r.reportHang(step), r.reportHang(step)

		time.Sleep(time.Hour)
		slow()
		cancel()
		time.Sleep(9 * time.Second)
		prompt()
		require.Empty(t, log.Errors())

		time.Sleep(3 * time.Minute)
		hanging()
		time.Sleep(time.Hour)
		require.Len(t, log.Errors(), 3)
		require.ErrorIs(t, log.Errors()[0].Err, errHang)
	})
}
