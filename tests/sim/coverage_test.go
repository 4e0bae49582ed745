package sim_test

import "testing"

// minSchedules is enough to reach every situation that coverage counts.
const minSchedules = 150

// coverage counts the schedules that reach each situation. Without it, a change that kept groups from forming in the
// simulator, say, would leave them untested and the run green.
type coverage map[string]int

func (c coverage) add(o outcome) {
	var shared, overtaken bool
	for i := 1; i < len(o.effects); i++ {
		shared = shared || o.effects[i].tx == o.effects[i-1].tx
	}
	for range o.overtakings() {
		overtaken = true
	}
	service := o.scenario.service
	for situation, reached := range map[string]bool{
		"a group commits":                  shared && !service.batch,
		"a batch commits":                  shared && service.batch,
		"keys of a shard run concurrently": overtaken,
		"a message is held":                len(o.everHeld) > 0,
		"an output is published again":     !service.sharedOutput && len(o.outputs) > len(o.effects),
	} {
		count := c[situation]
		if reached {
			count++
		}
		c[situation] = count
	}
}

func (c coverage) check(t *testing.T) {
	t.Helper()
	t.Log(map[string]int(c))
	for situation, count := range c {
		if count == 0 {
			t.Errorf("there was no schedule in which %s", situation)
		}
	}
}
