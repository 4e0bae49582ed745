package scheduler_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// contend drains a backlog. A group with a message that must run alone completes only its first message, as it does in
// the executor. Contend returns how many messages ran alone, and how many groups were contended.
func contend(maxBatch, messages int, mustRunAlone func(message int) bool) (alone, contended int) {
	config := defaultConfig()
	config.MaxBatch = maxBatch
	d := newDriver(config)
	d.addTasks(&source{}, messages)
	for next, _ := d.Next(d.now); next != nil; next, _ = d.Next(d.now) {
		stats := scheduler.Stats{Messages: len(next.Tasks)}
		switch {
		case len(next.Tasks) == 1:
			stats, alone = scheduler.Stats{}, alone+1
		case slices.ContainsFunc(next.Tasks, func(t *task) bool { return mustRunAlone(t.Payload) }):
			stats, alone, contended = scheduler.Stats{Messages: 1, Contended: true}, alone+1, contended+1
		}
		for i, t := range next.Tasks {
			outcome := processed
			if i > 0 && stats.Contended {
				outcome = scheduler.Outcome{Status: scheduler.Deferred}
			}
			d.Report(d.now, next, t, outcome)
		}
		d.Finish(next, stats)
	}
	return alone, contended
}

func TestRareContentionLeavesMostMessagesInGroups(t *testing.T) {
	t.Parallel()
	for _, maxBatch := range []int{2, 8, 100, 1000} {
		for _, every := range []int{500, 1000} {
			for _, first := range []int{0, 7, 100, 333, 499} {
				alone, _ := contend(maxBatch, 5000, func(message int) bool { return message%every == first })
				require.Less(t, alone, 1000, "groups of %d, contention at message %d of each %d", maxBatch, first, every)
			}
		}
	}
}

func TestFrequentContentionSwitchesGroupsOff(t *testing.T) {
	t.Parallel()
	for every, most := range map[int]int{1: 6, 5: 6, 20: 6, 50: 10, 100: 20} {
		_, contended := contend(100, 20_000, func(message int) bool { return message%every == 0 })
		require.LessOrEqual(t, contended, most, "contention at one of %d messages", every)
	}
}

func TestGroupsReturnWhenContentionEnds(t *testing.T) {
	t.Parallel()
	alone, _ := contend(100, 20_000, func(message int) bool { return message < 2000 || message == 10_000 })
	require.Less(t, alone, 3000)
}

func TestContentionOfManyShardsPausesGroupsForLonger(t *testing.T) {
	t.Parallel()
	config := defaultConfig()
	config.MaxBatch = 8
	d := newDriver(config)
	for range 16 {
		d.addTasks(&source{}, 100)
	}
	for _, group := range d.start() {
		for _, task := range group.Tasks {
			d.Report(d.now, group, task, scheduler.Outcome{Status: scheduler.Deferred})
		}
		d.Finish(group, scheduler.Stats{Contended: true})
	}
	alone := 0
	d.drain(func(b *batch, _ *task) scheduler.Outcome {
		if len(b.Tasks) == 1 {
			alone++
		}
		return processed
	})
	require.InDelta(t, 1000, alone, 50)
}
