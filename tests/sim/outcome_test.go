package sim_test

import (
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
)

// The guarantees. The patches in tests/system/weaker refer to them by these texts.
var (
	errStalled       = errors.New("work is left")
	errNotOnce       = errors.New("an event has not exactly one effect")
	errEffectOrder   = errors.New("an effect is out of order")
	errOutputLost    = errors.New("an output was not published")
	errOutputOrder   = errors.New("an output is out of order")
	errOutputPhantom = errors.New("an output left of an effect that was rolled back")
)

// outcome is the result of one schedule.
type outcome struct {
	scenario scenario
	pending  []string
	calls    []call
	effects  []call // the committed calls, in order
	outputs  []output
	everHeld map[*event]bool
}

// check returns the guarantees that were violated.
func (o outcome) check() error {
	var stalled error
	if len(o.pending) > 0 {
		stalled = fmt.Errorf("%w: %s", errStalled, strings.Join(o.pending, ", "))
	}
	return errors.Join(stalled, o.checkExactlyOnce(), o.checkEntityOrder(), o.checkDeliveryOrder(), o.checkOutputs())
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
		lost := effects[e] == 0 && !stale && len(o.pending) == 0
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
			if o.everHeld[c.event] {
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
