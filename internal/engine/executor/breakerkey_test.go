package executor

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// Only the first job is sure to run. A probe that a later job has started might never end, and would block its key.
// A held job that is refused within a transaction would be stored a second time.
func TestOpenBreakerDecidesOnAProbeOrAHeldMessageOnlyWhenItIsFirst(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		held                  *heldstore.Message
		isProbeDue, isDelayed bool
	}{
		"new, in the pause":     {},
		"new, after the pause":  {isProbeDue: true, isDelayed: true},
		"held, in the pause":    {held: &heldstore.Message{}, isDelayed: true},
		"held, after the pause": {held: &heldstore.Message{}, isProbeDue: true, isDelayed: true},
	} {
		t.Run(name, func(t *testing.T) {
			config := scheduler.Config{Breaker: scheduler.BreakerPolicy{Threshold: 1, MaxProbeRate: 1}}
			keys, now := &KeyBreakers{state: scheduler.NewKeyBreakers(config)}, time.Now()
			failure := scheduler.FailedAttempt{Failure: scheduler.Failure{RetryAfter: time.Minute}, IsFirst: true}
			require.True(t, keys.state.Failed(now, "tenant", failure))
			if test.isProbeDue {
				now = now.Add(time.Minute)
			}
			job := &Job{Input: &Input{Held: test.held}, identity: identity{breakerKey: "tenant"}}
			jobs := []*Job{{Input: &Input{}}, job}

			require.Nil(t, keys.screen(now, jobs))
			require.Equal(t, test.isDelayed, len(nextBatch(jobs)) == 1, "it is left to the next transaction")
			require.Equal(t, test.isDelayed, job.breaker.refusal == nil)
			require.False(t, job.breaker.isProbe)

			keys.screen(now, jobs[1:])
			require.Equal(t, test.isProbeDue, job.breaker.isProbe)
			require.Equal(t, test.isProbeDue, job.breaker.refusal == nil)
		})
	}
}
