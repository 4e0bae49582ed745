package scheduler_test

import (
	"slices"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// load is endless work for a scheduler whose batches take time.
type load struct {
	concurrency, slots int
	shards, held       int
	liveTakes          time.Duration
	heldTakes          time.Duration
}

// run returns the average numbers of live and held attempts in flight over ten minutes.
func (l load) run() (live, held float64) {
	const length = 10 * time.Minute
	type attempt struct {
		batch *batch
		ends  time.Time
	}
	config := defaultConfig()
	config.Concurrency = l.concurrency
	d := newDriver(config)
	d.SetSlots(l.slots)
	shards := make([]source, l.shards)
	add := func(shard int) {
		if shard < 0 {
			d.Add(&source{Origin: scheduler.Held}, &task{Payload: shard})
		} else {
			d.Add(&shards[shard], &task{Payload: shard})
		}
	}
	for range l.held {
		add(-1)
	}
	var running []attempt
	for began := false; d.now.Sub(epoch) < length; {
		next, wakeAt := d.Next(d.now)
		switch {
		case next != nil && next.Tasks[0].Payload < 0:
			running, held = append(running, attempt{next, d.now.Add(l.heldTakes)}), held+l.heldTakes.Seconds()
		case next != nil:
			running, live = append(running, attempt{next, d.now.Add(l.liveTakes)}), live+l.liveTakes.Seconds()
		case !began: // Held messages have taken all that they can get.
			began = true
			for shard := range shards {
				add(shard)
			}
		default:
			slices.SortStableFunc(running, func(a, b attempt) int { return a.ends.Compare(b.ends) })
			if len(running) == 0 || !wakeAt.IsZero() && wakeAt.Before(running[0].ends) {
				d.now = wakeAt
				continue
			}
			done := running[0].batch
			d.now, running = running[0].ends, running[1:]
			d.Report(d.now, done, done.Tasks[0], processed)
			d.Finish(done, scheduler.Stats{})
			d.Verdicts()
			add(done.Tasks[0].Payload)
		}
	}
	return live / length.Seconds(), held / length.Seconds()
}

func TestHeldAndLiveWorkShareByTime(t *testing.T) {
	t.Parallel()
	const fast, slow = 100 * time.Millisecond, 3 * time.Second
	for name, tt := range map[string]struct {
		load       load
		live, held float64
	}{
		"slow retries, 8 workers":        {load{8, 18, 16, 60, fast, slow}, 6, 2},
		"slow live messages, 8 workers":  {load{8, 18, 16, 60, slow, fast}, 6, 2},
		"slow retries, 2 workers":        {load{2, 18, 16, 60, fast, slow}, 1.5, 0.5},
		"slow retries, 1 worker":         {load{1, 18, 16, 60, fast, slow}, 0.75, 0.25},
		"slow live messages, 1 worker":   {load{1, 18, 16, 60, slow, fast}, 0.75, 0.25},
		"8 slots, 6 shards":              {load{0, 8, 6, 60, fast, slow}, 6, 2},
		"8 slots, 1 shard":               {load{0, 8, 1, 60, fast, slow}, 1, 5},
		"8 slots, no live messages":      {load{0, 8, 0, 60, fast, slow}, 0, 6},
		"1 worker, no live messages":     {load{1, 8, 0, 60, fast, slow}, 0, 1},
		"128 slots, no live messages":    {load{0, 128, 0, 60, fast, slow}, 0, 16},
		"fewer slots than workers, idle": {load{32, 8, 0, 60, fast, slow}, 0, 6},
	} {
		live, held := tt.load.run()
		if live < 0.95*tt.live || held < 0.95*tt.held || held > 1.05*tt.held {
			t.Errorf("%s: %.2f live and %.2f held attempts in flight, want %v and %v", name, live, held, tt.live, tt.held)
		}
	}
}
