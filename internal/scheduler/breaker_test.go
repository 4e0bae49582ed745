package scheduler_test

import (
	"strconv"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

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
		d := newDriver(defaultConfig())
		d.addTasks(&source{}, tt.messages)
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
	config := defaultConfig()
	config.MaxBatch = 8
	d := newDriver(config)
	d.addTasks(&source{Origin: scheduler.Held}, 12)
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
