package sim_test

import (
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"
)

// The guarantees. The patches in tests/system/weaker refer to them by these texts.
var (
	errStalled       = errors.New("work is left")
	errNotOnce       = errors.New("an event has not exactly one effect")
	errEffectOrder   = errors.New("an effect is out of order")
	errOutputLost    = errors.New("an output was not published")
	errOutputOrder   = errors.New("an output is out of order")
	errOutputPhantom = errors.New("an output left of an effect that was rolled back")
	errHalfEffect    = errors.New("an effect was committed after its context had ended")
	errCallback      = errors.New("an AfterCommit function did not run once after the commit")
)

// outcome is the result of one schedule.
type outcome struct {
	observations
	scenario scenario
	pending  []string
	effects  []call // the committed calls, in order
	everHeld map[*event]bool
	holds    []time.Duration // when rows were added to held_messages
}

// outcome may be called once all instances have stopped.
func (w *world) outcome(pending []string) outcome {
	w.mu.Lock() // A commit can outlast its Router, and sleeping until it has ended is no synchronization.
	defer w.mu.Unlock()
	o := outcome{observations: w.seen, scenario: w.scenario, pending: pending, everHeld: map[*event]bool{}}
	for _, id := range column[int64](w.db, "SELECT call FROM effects ORDER BY rowid") {
		o.effects = append(o.effects, o.calls[id])
	}
	for _, id := range column[string](w.db, "SELECT uuid FROM ever_held") {
		o.everHeld[w.events[id]] = true
	}
	for _, millis := range column[int64](w.db, "SELECT unix_millis FROM ever_held") {
		o.holds = append(o.holds, time.UnixMilli(millis).Sub(w.history.start))
	}
	return o
}

// check returns the guarantees that were violated.
func (o outcome) check() error {
	var stalled error
	if len(o.pending) > 0 {
		stalled = fmt.Errorf("%w: %s", errStalled, strings.Join(o.pending, ", "))
	}
	return errors.Join(stalled, o.checkExactlyOnce(), o.checkEntityOrder(), o.checkDeliveryOrder(), o.checkOutputs(),
		o.checkReminders(), o.checkCalls(), o.checkBudgets())
}

func (o outcome) checkCalls() error {
	for _, c := range o.calls {
		switch {
		case c.gaveUp && c.committed:
			return fmt.Errorf("%w: %v", errHalfEffect, c)
		case c.callbacks > 1, c.callbacks == 0 && c.confirmed:
			return fmt.Errorf("%w: that of %v ran %d times", errCallback, c, c.callbacks)
		}
	}
	return nil
}

// isFilteredByRight reports whether the filter has dropped an event because the first one of its entity was held, or
// arrived later: it cannot wait for those. Such an event has no key, so a duplicate may take effect at any time.
func (o outcome) isFilteredByRight(e *event) bool {
	if !o.filtered[e] {
		return false
	}
	earliest := slices.IndexFunc(o.scenario.traffic, func(p publication) bool {
		return p.event == e || p.event.entity == e.entity && p.event.number == 1
	})
	first := o.scenario.traffic[earliest].event
	return first == e || o.everHeld[first]
}

func (o outcome) checkExactlyOnce() error {
	effects := map[*event]int{}
	newestApplied := map[string]int{}
	for _, c := range o.effects {
		effects[c.event]++
		newestApplied[c.event.entity] = max(newestApplied[c.event.entity], c.event.number)
	}
	newestPublished := map[string]int{}
	for _, p := range o.scenario.traffic {
		e := p.event
		late := e.number < newestPublished[e.entity] || o.everHeld[e]
		stale := o.scenario.service.guard == rejectStale && late && e.number < newestApplied[e.entity]
		dropped := stale || e.ignoredBy != nobody || o.isFilteredByRight(e)
		lost := effects[e] == 0 && !dropped && len(o.pending) == 0
		if lost || effects[e] > 1 {
			return fmt.Errorf("%w: %v has %d", errNotOnce, e, effects[e])
		}
		newestPublished[e.entity] = max(newestPublished[e.entity], e.number)
	}
	return nil
}

func (o outcome) checkEntityOrder() error {
	if o.scenario.service.guard == noGuard {
		return nil
	}
	last := map[string]int{}
	for _, c := range o.effects {
		if o.isFilteredByRight(c.event) {
			continue
		}
		if c.event.number < last[c.event.entity] {
			return fmt.Errorf("%w: %v came after number %d", errEffectOrder, c, last[c.event.entity])
		}
		last[c.event.entity] = c.event.number
	}
	return nil
}

// checkDeliveryOrder checks that, whatever the guard, a message is overtaken only if it is held or Concurrency allows it.
func (o outcome) checkDeliveryOrder() error {
	service := o.scenario.service
	for earlier, later := range o.overtakings() {
		keysDiffer := earlier.partitionKey != later.partitionKey && earlier.partitionKey != "" && later.partitionKey != ""
		sameGuardedEntity := service.guard != noGuard && earlier.entity == later.entity
		if service.concurrency <= 1 || !keysDiffer || sameGuardedEntity {
			return fmt.Errorf("%w: %v overtook %v, which was never held", errEffectOrder, later, earlier)
		}
	}
	return nil
}

// overtakings yields each event that was never held, with each later one of its shard that took effect before it.
func (o outcome) overtakings() iter.Seq2[*event, *event] {
	position := map[*event]int{}
	for i, p := range slices.Backward(o.scenario.traffic) {
		position[p.event] = i
	}
	return func(yield func(earlier, later *event) bool) {
		for i, c := range o.effects {
			if o.everHeld[c.event] || o.isFilteredByRight(c.event) {
				continue
			}
			for _, before := range o.effects[:i] {
				overtook := before.event.shard == c.event.shard && position[before.event] > position[c.event]
				if overtook && !yield(c.event, before.event) {
					return
				}
			}
		}
	}
}

// checkOutputs checks that, apart from duplicates, each entity's outputs are those of the effects, in their order.
func (o outcome) checkOutputs() error {
	expected := map[string][]int{} // ids of calls, by entity
	for _, c := range o.effects {
		for _, entity := range o.scenario.service.outputEntities(c.event) {
			expected[entity] = append(expected[entity], c.id)
		}
	}
	seen := map[output]bool{}
	for _, out := range o.outputs {
		if seen[out] {
			continue
		}
		seen[out] = true
		queue := expected[out.entity]
		if !slices.Contains(queue, out.call) {
			return fmt.Errorf("%w: %v", errOutputPhantom, o.calls[out.call])
		}
		if queue[0] != out.call {
			return fmt.Errorf("%w: for %s, %v came before %v", errOutputOrder, out.entity, o.calls[out.call], o.calls[queue[0]])
		}
		expected[out.entity] = queue[1:]
	}
	for entity, queue := range expected {
		if len(queue) > 0 && len(o.pending) == 0 {
			return fmt.Errorf("%w: that of %v for %s", errOutputLost, o.calls[queue[0]], entity)
		}
	}
	return nil
}
