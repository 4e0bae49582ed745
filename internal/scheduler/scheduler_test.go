package scheduler_test

import (
	"runtime"
	"strconv"
	"testing"
	"time"
	"weak"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

type (
	task   = scheduler.Task[int]
	batch  = scheduler.Batch[int]
	source = scheduler.Source[int]
)

var (
	epoch     = time.Unix(1_000_000, 0)
	processed = scheduler.Outcome{Status: scheduler.Processed}
)

func failed(class scheduler.Class, cause string) scheduler.Outcome {
	return scheduler.Outcome{Status: scheduler.Failed, Failure: scheduler.Failure{Class: class, Cause: cause}}
}

func defaultConfig() scheduler.Config {
	return scheduler.Config{
		MaxBatch: 1,
		Retry: scheduler.RetryPolicy{
			ImmediateAttempts: 3, ImmediateBackoff: 100 * time.Millisecond, InitialBackoff: time.Second, MaxBackoff: time.Minute,
		},
		Breaker: scheduler.BreakerPolicy{Threshold: 10, MaxProbeRate: 50},
	}
}

// driver runs a scheduler whose batches take no time.
type driver struct {
	*scheduler.Scheduler[int]
	now   time.Time
	tasks []*task
}

func newDriver(config scheduler.Config) *driver {
	return &driver{Scheduler: scheduler.New[int](config), now: epoch}
}

func (d *driver) addTasks(to *source, count int) {
	for range count {
		d.tasks = append(d.tasks, &task{Payload: len(d.tasks)})
		d.Add(to, d.tasks[len(d.tasks)-1])
	}
}

// start returns all batches that can start now.
func (d *driver) start() (batches []*batch) {
	for {
		next, _ := d.Next(d.now)
		if next == nil {
			return batches
		}
		batches = append(batches, next)
	}
}

// drain runs all tasks and returns how long that took.
func (d *driver) drain(handle func(*batch, *task) scheduler.Outcome) time.Duration {
	began := d.now
	for {
		next, wakeAt := d.Next(d.now)
		if next == nil && wakeAt.IsZero() {
			return d.now.Sub(began)
		}
		if next == nil {
			d.now = wakeAt
			continue
		}
		for _, t := range next.Tasks {
			outcome := scheduler.Outcome{Status: scheduler.Stored}
			if next.Action == scheduler.Run {
				outcome = handle(next, t)
			}
			d.Report(d.now, next, t, outcome)
		}
		d.Finish(next, scheduler.Stats{})
	}
}

func always(outcome scheduler.Outcome) func(*batch, *task) scheduler.Outcome {
	return func(*batch, *task) scheduler.Outcome { return outcome }
}

func TestBreakerBoundsTheDelayBehindFailures(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		failures    int
		class       scheduler.Class
		disabled    bool
		least, most float64 // in seconds
	}{
		"30 opaque errors":     {30, scheduler.Opaque, false, 2, 4},
		"1,000 opaque errors":  {1000, scheduler.Opaque, false, 20, 24},
		"10,100 opaque errors": {10_100, scheduler.Opaque, false, 295, 305},
		"network errors":       {100, scheduler.Network, false, 89, 91},
		"data errors":          {1000, scheduler.Data, false, 0, 1},
		"permanent errors":     {1000, scheduler.Permanent, false, 0, 0},
		"disabled":             {1000, scheduler.Network, true, 0, 1},
	} {
		config := defaultConfig()
		config.Breaker.Disabled = tt.disabled
		d := newDriver(config)
		d.addTasks(&source{}, tt.failures)
		if took := d.drain(always(failed(tt.class, "cause"))); took.Seconds() < tt.least || took.Seconds() > tt.most {
			t.Errorf("%s took %v, want %v to %v s", name, took, tt.least, tt.most)
		}
		d.addTasks(&source{}, 1000)
		if took := d.drain(always(processed)); took > time.Second || d.Breaker().Open {
			t.Errorf("after %s healthy messages took %v, and the breaker is %+v", name, took, d.Breaker())
		}
	}
}

// A dependency that is down may answer in several ways, such as 502 and 503.
func TestBreakerOpensWhenCausesAlternate(t *testing.T) {
	t.Parallel()
	for causes, wantOpen := range map[int]bool{2: true, 5: true, 100: false} {
		d := newDriver(defaultConfig())
		d.addTasks(&source{}, 100)
		d.drain(func(_ *batch, t *task) scheduler.Outcome {
			return failed(scheduler.Opaque, strconv.Itoa(t.Payload%causes))
		})
		if d.Breaker().Open != wantOpen {
			t.Errorf("after 100 failures with %d causes the breaker is %+v", causes, d.Breaker())
		}
	}
}

func openBreaker() *driver {
	d := newDriver(defaultConfig())
	d.addTasks(&source{}, 10)
	d.drain(always(failed(scheduler.Network, "down")))
	return d
}

func TestDuplicatesNeitherCloseTheBreakerNorUseItsBudget(t *testing.T) {
	t.Parallel()
	d := openBreaker()
	d.addTasks(&source{}, 100)
	if took := d.drain(always(scheduler.Outcome{Status: scheduler.Skipped})); took > time.Second || !d.Breaker().Open {
		t.Errorf("duplicates took %v, and the breaker is %+v", took, d.Breaker())
	}
}

// No probe finishes here, so this also shows that a hung or revoked probe blocks no other.
func TestProbesGoToEveryShardAndThenToHeldMessages(t *testing.T) {
	t.Parallel()
	d := openBreaker()
	d.Add(&source{Origin: scheduler.Held}, &task{Payload: 5, Cause: "down"})
	d.Add(&source{Origin: scheduler.Held}, &task{Payload: 2, Cause: "another cause"})
	d.Add(&source{Origin: scheduler.Manual}, &task{Payload: 1, Cause: "down"})
	revoked := &source{}
	d.Add(revoked, &task{})
	d.Add(&source{}, &task{Payload: 3})
	d.Add(&source{}, &task{Payload: 4})
	d.Revoke(revoked)
	got := ""
	for range 4 {
		for _, b := range d.start() {
			got += strconv.Itoa(b.Tasks[0].Payload)
		}
		got, d.now = got+" ", d.now.Add(time.Second)
	}
	if want := "12 3 4 5 "; got != want {
		t.Errorf("started %q second by second, want %q", got, want)
	}
}

func TestAnExhaustedCauseIsHeldAfterOneAttempt(t *testing.T) {
	t.Parallel()
	d := newDriver(defaultConfig())
	want := func(attempts int, cause, when string) {
		t.Helper()
		d.addTasks(&source{}, 1)
		d.drain(always(failed(scheduler.Data, cause)))
		if got := d.tasks[len(d.tasks)-1].Attempts; got != attempts {
			t.Errorf("%s: %d attempts, want %d", when, got, attempts)
		}
	}
	want(3, "a", "at first")
	want(1, "a", "the same cause")
	want(3, "b", "another cause")
	d.Add(&source{Origin: scheduler.Held}, &task{Cause: "a"})
	d.drain(always(processed))
	want(3, "a", "after a successful retry")
	d.now = d.now.Add(time.Minute)
	for i := range 10 {
		want(3, string(rune('a'+i)), "a minute later")
	}
	want(1, "z", "when every message has another cause")
}

func TestOnlyTheFrontOfAShardIsSuspect(t *testing.T) {
	t.Parallel()
	config := defaultConfig()
	config.MaxBatch = 8
	d := newDriver(config)
	d.SetRecentCrash(d.now, true)
	d.addTasks(&source{ShardID: 1}, 230)
	d.drain(func(b *batch, task *task) scheduler.Outcome {
		if suspect := task.Payload < 150; b.Suspect != suspect || (len(b.Tasks) == 1) != suspect {
			t.Fatalf("message %d runs in a batch of %d, suspect: %t", task.Payload, len(b.Tasks), b.Suspect)
		}
		if task.Payload < 50 { // Redelivered duplicates were not in flight.
			return scheduler.Outcome{Status: scheduler.Skipped}
		}
		return processed
	})
}

func TestAShardOwnedSinceBeforeTheCrashIsNotSuspect(t *testing.T) {
	t.Parallel()
	d := newDriver(defaultConfig())
	d.addTasks(&source{ShardID: 1}, 100)
	d.drain(always(processed))
	d.SetRecentCrash(d.now, true)
	d.addTasks(&source{ShardID: 1}, 1)
	d.addTasks(&source{ShardID: 2}, 1)
	if batches := d.start(); batches[0].Suspect || !batches[1].Suspect {
		t.Errorf("the old shard is suspect: %t, the new one: %t", batches[0].Suspect, batches[1].Suspect)
	}
}

func TestMessagesPublishedAfterTheCrashAreNotSuspect(t *testing.T) {
	t.Parallel()
	for sinceCrash, want := range map[time.Duration]bool{-time.Second: true, time.Second: false, time.Hour: true} {
		d, shard := newDriver(defaultConfig()), &source{ShardID: 1}
		d.SetRecentCrash(epoch, true)
		d.NoteFront(epoch.Add(time.Minute), shard, epoch.Add(sinceCrash))
		d.addTasks(shard, 1)
		if got := d.start()[0].Suspect; got != want {
			t.Errorf("a message published %v after the crash is suspect: %t", sinceCrash, got)
		}
	}
}

func TestHalfOfManyShardsRunAGroupUntilTheseStall(t *testing.T) {
	t.Parallel()
	config := defaultConfig()
	config.MaxBatch = 8
	for shards, want := range map[int]int{10: 10, 20: 16, 64: 32} {
		d := newDriver(config)
		for range shards {
			d.addTasks(&source{}, 2)
		}
		first := len(d.start())
		d.now = d.now.Add(time.Second)
		if later := len(d.start()); first != want || first+later != shards {
			t.Errorf("of %d shards %d started at once and %d later, want %d and the rest", shards, first, later, want)
		}
	}
}

func TestTasksThatOvertakeARunningOneAreFreed(t *testing.T) {
	t.Parallel()
	config := defaultConfig()
	config.Concurrency = 2
	d, shard := newDriver(config), &source{}
	d.Add(shard, &task{PartitionKey: "slow"})
	slow := d.start()[0]
	var finished []weak.Pointer[task]
	for range 1000 {
		fast := &task{PartitionKey: "fast"}
		finished = append(finished, weak.Make(fast))
		d.Add(shard, fast)
		d.drain(always(processed))
	}

	runtime.GC()
	kept := 0
	for _, pointer := range finished {
		if pointer.Value() != nil {
			kept++
		}
	}
	if acks := len(d.Verdicts()); acks != len(finished) || kept > 2 {
		t.Errorf("of %d finished tasks, %d are still in memory", acks, kept)
	}
	runtime.KeepAlive(slow)
}
