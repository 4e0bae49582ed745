package sim_test

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These scenarios have no random faults. They check the times that the documentation states, which are virtual here.

// pollSlack is how late a held message may be retried.
const pollSlack = 600 * time.Millisecond

// failingRun is a backlog of events of different entities on one shard, all of which fail for the given time.
func failingRun(service service, count int, failure error, duration time.Duration) scenario {
	service.guard = keepOrder
	s := scenario{seed: 1, instances: 1, service: service, calmAfter: duration}
	for n := range count {
		e := newEvent(n*shardCount, 1)
		e.failure, e.failsUntil = failure, duration
		s.traffic = append(s.traffic, publication{event: e})
	}
	return s
}

// delayOfHealthyEvent adds one to the end of a shard, and returns when it took effect.
func delayOfHealthyEvent(t *testing.T, db *database, s scenario, shard int, at time.Duration) time.Duration {
	t.Helper()
	healthy := newEvent(len(s.traffic)*shardCount+shard, 1)
	s.traffic = append(s.traffic, publication{at, healthy})
	effects := simulate(t, db, s).effects
	delay := effects[slices.IndexFunc(effects, func(c call) bool { return c.event == healthy })].at - at
	t.Logf("delay: %v", delay.Round(time.Millisecond))
	return delay
}

func inEachMode(t *testing.T, test func(t *testing.T, db *database, service service)) {
	db := newDatabase(t)
	modes := map[string]service{
		"single": {}, "Groups": {groups: 50}, "Concurrency": {concurrency: 8}, "Batch": {groups: 50, batch: true},
	}
	for _, name := range slices.Sorted(maps.Keys(modes)) {
		t.Run(name, func(t *testing.T) { test(t, db, modes[name]) })
	}
}

func TestBreakerBoundsTheDelayBehindBadMessages(t *testing.T) {
	inEachMode(t, func(t *testing.T, db *database, service service) {
		for _, c := range []struct {
			name    string
			bad     int
			failure error
			breaker middleware.BreakerPolicy
			bound   time.Duration
		}{
			{name: "30 opaque errors", bad: 30, failure: errHandler, bound: 6 * time.Second},
			{name: "data errors", bad: 100, failure: errData, bound: 3 * time.Second},
			{name: "disabled", bad: 100, failure: errNetwork, breaker: middleware.BreakerPolicy{Disabled: true}, bound: 3 * time.Second},
		} {
			t.Run(c.name, func(t *testing.T) {
				service.breaker = c.breaker
				require.Less(t, delayOfHealthyEvent(t, db, failingRun(service, c.bad, c.failure, c.bound), 0, 0), c.bound)
			})
		}
	})
}

func TestBreakerBoundsTheDelayBehindALongRun(t *testing.T) {
	const bound = 30 * time.Second
	require.Less(t, delayOfHealthyEvent(t, newDatabase(t), failingRun(service{}, 1000, errHandler, bound), 0, 0), bound)
}

func TestOpenBreakerProbesEveryShard(t *testing.T) {
	inEachMode(t, func(t *testing.T, db *database, service service) {
		s := failingRun(service, 100, errNetwork, 15*time.Second)
		require.Less(t, delayOfHealthyEvent(t, db, s, 1, 10*time.Second), 3*time.Second)
	})
}

func TestOpenBreakerLimitsTheRateOfAttempts(t *testing.T) {
	const from, to = 5 * time.Second, 15 * time.Second
	inEachMode(t, func(t *testing.T, db *database, service service) {
		service.breaker.MaxProbeRate = 10
		for failure, perSecond := range map[error]float64{errHandler: 10, errNetwork: 1} {
			// The backlog of the first case runs out midway, so retries of held messages are counted too.
			result := simulate(t, db, failingRun(service, 100, failure, to))
			require.InDelta(t, perSecond*(to-from).Seconds(), len(result.callsBetween(from, to)), 2, "calls that fail with %q", failure)
		}
	})
}

func TestRetriesFollowThePolicy(t *testing.T) {
	inEachMode(t, func(t *testing.T, db *database, service service) {
		service.retry = middleware.RetryPolicy{
			ImmediateAttempts: 3, ImmediateBackoff: time.Second,
			InitialBackoff: 4 * time.Second, MaxBackoff: 16 * time.Second, MaxAttempts: 8,
		}
		const operatorActs = 3 * time.Minute
		calls := simulate(t, db, failingRun(service, 1, errHandler, operatorActs)).callsBetween(0, operatorActs)
		require.Len(t, calls, service.retry.MaxAttempts)
		for i, backoff := range []float64{1, 3, 4, 8, 16, 16, 16} {
			require.Equal(t, i+2, calls[i+1].attempt)
			waited := (calls[i+1].at - calls[i].at).Seconds()
			require.GreaterOrEqual(t, waited, backoff/2, "before attempt %d", i+2)
			require.LessOrEqual(t, waited, backoff*3/2+pollSlack.Seconds(), "before attempt %d", i+2)
		}
	})
}

func TestRetryAfterSetsTheDelay(t *testing.T) {
	const delay = 20 * time.Second
	inEachMode(t, func(t *testing.T, db *database, service service) {
		calls := simulate(t, db, failingRun(service, 1, middleware.RetryAfter(errHandler, delay), delay*3/2)).calls
		require.Len(t, calls, 3)
		for i := range 2 {
			require.GreaterOrEqual(t, calls[i+1].at-calls[i].at, delay)
			require.LessOrEqual(t, calls[i+1].at-calls[i].at, delay+pollSlack)
		}
	})
}

// Twelve bad messages in a row look like an outage. Their retries must not take every probe from a message that could
// close the breaker, although a RetryAfter makes the last probe due again at the very time of the next one.
func TestProbesOfAKeyTakeTurns(t *testing.T) {
	const silence, sentAt, end = 5 * time.Second, 42 * time.Second, 70 * time.Second
	db := newDatabase(t)
	for name, failure := range map[string]error{"network": errNetwork, "RetryAfter": middleware.RetryAfter(errHandler, silence)} {
		t.Run(name, func(t *testing.T) {
			s := failingRun(service{breakerKey: true}, 12, failure, end)
			s.service.breaker.Threshold = 12 // All have an attempt at once. A late first failure would confirm the outage anew.
			healthy := newEvent(len(s.traffic)*shardCount, 1)
			s.traffic = append(s.traffic, publication{sentAt, healthy})
			for _, p := range s.traffic {
				p.event.customer = "acme"
			}
			first := simulate(t, db, s).effects[0]
			require.Less(t, first.at-sentAt, silence+2*pollSlack)
			require.Same(t, healthy, first.event)
		})
	}
}
