package scheduler_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

var unavailable = scheduler.Outcome{Status: scheduler.Unavailable}

// behind is the outcome of an event that KeepOrder holds behind an earlier one, and gap the same under Sequence.
func behind(entity int) scheduler.Outcome {
	return scheduler.Outcome{Status: scheduler.Stored, Entity: strconv.Itoa(entity)}
}

func gap(entity int) scheduler.Outcome {
	outcome := failed(scheduler.OutOfTurn, "gap")
	outcome.Entity = strconv.Itoa(entity)
	return outcome
}

func TestOpenBreakerPacesTheEventsOfBlockedEntities(t *testing.T) {
	t.Parallel()
	for name, blocked := range map[string]func(int) scheduler.Outcome{"KeepOrder": behind, "Sequence": gap} {
		// The events of one entity are free, and the rest takes longer than an idle breaker stays open.
		for entities, want := range map[int]time.Duration{1: 3 * time.Second, 10: 903 * time.Second} {
			d := openBreaker()
			d.addTasks(&source{}, 1000)
			took := d.drain(func(_ *batch, t *task) scheduler.Outcome { return blocked(t.Payload % entities) })
			if (took - want).Abs() > time.Second {
				t.Errorf("%s: 1,000 events of %d blocked entities took %v, want %v", name, entities, took, want)
			}
		}
	}
}

func TestRetryClosesTheBreakerWhenAllEntitiesAreBlocked(t *testing.T) {
	t.Parallel()
	d := openBreaker()
	d.addTasks(&source{}, 1000)
	d.Add(&source{Origin: scheduler.Held}, &task{Payload: -1, Cause: "down"})
	took := d.drain(func(_ *batch, t *task) scheduler.Outcome {
		if t.Payload < 0 {
			return processed
		}
		return behind(t.Payload % 10)
	})
	if took > 2*time.Second {
		t.Errorf("the breaker stayed open for %v", took)
	}
}

// addParallel adds tasks that need not wait for each other.
func (d *driver) addParallel(origin scheduler.Origin, count int) {
	to := &source{}
	for i := range count {
		if origin == scheduler.Held {
			to = &source{Origin: origin}
		}
		d.Add(to, &task{Payload: i, PartitionKey: strconv.Itoa(i)})
	}
}

func TestUnavailableHandlerHasOneBackoff(t *testing.T) {
	t.Parallel()
	const outage = time.Minute
	for _, origin := range []scheduler.Origin{scheduler.Shard, scheduler.Held} {
		config := defaultConfig()
		config.Concurrency = 8
		d, calls := newDriver(config), 0
		d.addParallel(origin, 500)
		took := d.drain(func(*batch, *task) scheduler.Outcome {
			if d.now.Sub(epoch) >= outage {
				return processed
			}
			calls++
			return unavailable
		})
		if calls > 140 || took > outage+8*time.Second {
			t.Errorf("origin %d: %d calls in an outage of %v, and all were done after %v", origin, calls, outage, took)
		}
	}
}

func TestMessagesThatStayUnavailableStarveNoOther(t *testing.T) {
	t.Parallel()
	const stuck = 20
	config := defaultConfig()
	config.Concurrency = 8
	d := newDriver(config)
	d.addParallel(scheduler.Shard, 500)
	var lastHealthy time.Duration
	d.drain(func(_ *batch, t *task) scheduler.Outcome {
		if t.Payload >= stuck {
			lastHealthy = d.now.Sub(epoch)
		} else if d.now.Sub(epoch) < time.Hour {
			return unavailable
		}
		return processed
	})
	if lastHealthy > stuck*time.Second {
		t.Errorf("healthy messages waited for %v behind %d others", lastHealthy, stuck)
	}
}

// The formulas are those of "Delays behind failing messages" in the comment of package middleware.
func TestDelayBehindFailuresIsAsDocumented(t *testing.T) {
	t.Parallel()
	opaque := func(n float64) float64 { return 4 + min(n, 10_000)/50 + max(0, n-10_000) }
	for name, tt := range map[string]struct {
		outcome scheduler.Outcome
		seconds func(n float64) float64
	}{
		"network":     {failed(scheduler.Network, "cause"), func(n float64) float64 { return 1 + max(0, n-9) }},
		"opaque":      {failed(scheduler.Opaque, "cause"), opaque},
		"data":        {failed(scheduler.Data, "cause"), func(float64) float64 { return 1 }},
		"permanent":   {failed(scheduler.Permanent, "cause"), func(float64) float64 { return 0 }},
		"unavailable": {unavailable, func(n float64) float64 { return n }},
	} {
		for _, n := range []int{1, 9, 10, 50, 1000, 10_500} {
			config := defaultConfig()
			if tt.outcome == unavailable {
				config.Concurrency, n = 8, min(n, 1000)
			}
			d, waited := newDriver(config), -1.0
			d.addParallel(scheduler.Shard, n+1)
			d.drain(func(_ *batch, t *task) scheduler.Outcome {
				if t.Payload == n {
					waited = d.now.Sub(epoch).Seconds()
				}
				if waited < 0 {
					return tt.outcome
				}
				return processed
			})
			if bound := tt.seconds(float64(n)); waited > bound || waited < 0.95*bound-10 {
				t.Errorf("behind %d %s errors a message waited for %.1f s, documented are %.1f", n, name, waited, bound)
			}
		}
	}
}
