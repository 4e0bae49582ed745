package scheduler_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

var refusedConnection = scheduler.Failure{Class: scheduler.Network, Cause: "connection refused"}

func openKeys(keys *scheduler.KeyBreakers, names ...string) *scheduler.KeyBreakers {
	for _, name := range names {
		for range 10 {
			keys.Failed(epoch, name, refusedConnection, true)
		}
	}
	return keys
}

func TestKeyOpensOnlyForDifferentMessagesInARow(t *testing.T) {
	t.Parallel()
	keys := openKeys(scheduler.NewKeyBreakers(defaults()), "dead")
	for i := range 100 {
		keys.Failed(epoch, "one bad message", refusedConnection, i == 0)
		keys.Failed(epoch, "bad data", scheduler.Failure{Class: scheduler.Data}, true)
		if i%9 == 0 {
			keys.Succeeded("flaky")
		}
		keys.Failed(epoch, "flaky", refusedConnection, true)
	}
	for key, want := range map[string]bool{"dead": true, "one bad message": false, "bad data": false, "flaky": false} {
		if keys.IsOpen(epoch, key) != want {
			t.Errorf("the breaker of %q is open: %t", key, !want)
		}
	}
	if keys.IsOpen(epoch.Add(11*time.Minute), "dead") || !keys.Succeeded("dead") || keys.IsOpen(epoch, "dead") {
		t.Error("the breaker stays open without traffic or after a success")
	}
}

func TestMessagesOfAKeyShareItsProbes(t *testing.T) {
	t.Parallel()
	for isHeld, want := range map[bool]int{true: 120, false: 12} {
		keys, probes := openKeys(scheduler.NewKeyBreakers(defaults()), "dead"), 0
		for passed := time.Duration(0); passed <= 2*time.Minute; passed += 10 * time.Millisecond {
			refusal := keys.Probe(epoch.Add(passed), "dead", isHeld)
			if refusal == nil {
				probes++
			} else if refusal.RetryIn != min(max(time.Second, passed), time.Minute) {
				t.Fatalf("after %v a message is held for %v", passed, refusal.RetryIn)
			}
		}
		if probes != want {
			t.Errorf("held %t: %d probes in two minutes, want %d", isHeld, probes, want)
		}
	}
}

func TestLargeBacklogOfAKeyIsSpreadOut(t *testing.T) {
	t.Parallel()
	keys := openKeys(scheduler.NewKeyBreakers(defaults()), "dead")
	var last *scheduler.Refusal
	for range 4000 {
		last = keys.Probe(epoch, "dead", false)
	}
	if last.RetryIn != 20*time.Second {
		t.Errorf("the last of 4,000 messages is held for %v", last.RetryIn)
	}
}

func TestSlowLiveProbeDelaysThoseOfAllKeys(t *testing.T) {
	t.Parallel()
	keys, now := openKeys(scheduler.NewKeyBreakers(defaults()), "a", "b"), epoch.Add(time.Minute)
	keys.LiveProbeFailed(now, 3*time.Second)
	if keys.Probe(now.Add(29*time.Second), "a", false) == nil || keys.Probe(now.Add(30*time.Second), "b", false) != nil {
		t.Error("a live probe of 3 s is not followed by 30 s without one")
	}
}

func TestTrackedKeysAreBounded(t *testing.T) {
	t.Parallel()
	keys, open := scheduler.NewKeyBreakers(defaults()), 0
	for i := range scheduler.MaxBreakerKeys + 100 {
		if openKeys(keys, strconv.Itoa(i)).IsOpen(epoch, strconv.Itoa(i)) {
			open++
		}
	}
	if open != scheduler.MaxBreakerKeys || !keys.IsOpen(epoch, "0") {
		t.Errorf("%d keys were opened", open)
	}
	later := epoch.Add(time.Hour)
	for range 10 {
		keys.Failed(later, "new", refusedConnection, true)
	}
	if !keys.IsOpen(later, "new") {
		t.Error("expired keys leave no room for a new one")
	}
}

func TestHandlerBreakerAppliesOnlyWhenManyKeysFail(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		keys, messages int
		seconds        float64
	}{
		"one key":                    {1, 11_000, 2},
		"nine keys":                  {9, 1000, 0},
		"nine keys and nothing else": {9, 10_900, 803},
		"twenty keys":                {20, 200, 184},
	} {
		d := newDriver(defaults())
		d.add(&source{}, tt.messages)
		took := d.drain(func(_ *batch, t *task) scheduler.Outcome {
			key := strconv.Itoa(t.Payload % tt.keys)
			return scheduler.Outcome{Status: scheduler.Stored, Refused: true, BreakerKey: key, Failure: refusedConnection}
		})
		if got := took.Seconds(); got < tt.seconds-2 || got > tt.seconds+2 {
			t.Errorf("%s: holding %d messages took %v, want %v s", name, tt.messages, took, tt.seconds)
		}
	}
}

func TestFailedLaneLeavesItsLaterMessagesHeld(t *testing.T) {
	t.Parallel()
	config := defaults()
	config.MaxBatch = 8
	d := newDriver(config)
	d.add(&source{Origin: scheduler.Held}, 12)
	first := d.start()[0]
	for _, task := range first.Tasks {
		outcome := scheduler.Outcome{Status: scheduler.Deferred}
		if task.Payload == 0 {
			outcome = failed(scheduler.Opaque, "cause")
		}
		d.Report(d.now, first, task, outcome)
	}
	d.Finish(first, scheduler.Stats{})
	d.drain(func(_ *batch, task *task) scheduler.Outcome {
		t.Errorf("message %d overtakes the first", task.Payload)
		return processed
	})
	if verdicts := d.Verdicts(); len(first.Tasks) != 8 || len(verdicts) != 12 {
		t.Errorf("a group of %d, and %d verdicts", len(first.Tasks), len(verdicts))
	}
}
