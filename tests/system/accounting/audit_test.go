package accounting_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// repairAndAccountForAll finds each event where it is predicted to be. It then repairs the faults, brings the failed
// events back as the manual says, and finds each event again.
func (t *trial) repairAndAccountForAll() {
	before := t.traffic.predict(t.protection.rule)
	t.awaitEffects(before)
	t.awaitParked(before)
	if canRequeue := t.server != services.Postgres; t.protection.isPlain && !canRequeue {
		return
	}

	testdb.Exec(t, t.db, "DELETE FROM faults")
	if t.protection.isPlain {
		t.requeue(t.topic+poisonSuffix, t.clients.isUnchanged || t.protection.isWatermills)
	} else {
		t.startTool(job{Steps: []string{"held retry"}})()
	}
	after := t.traffic.predictAfterRepair(t.protection.rule)
	t.awaitEffects(after)
	stale := len(t.traffic) - after.countEffects() - len(after.parked)
	t.Logf("%d events, of which %d were parked; after the repair %d have taken effect, %d are stale and %d unreadable",
		len(t.traffic), len(before.parked), after.countEffects(), stale, len(after.parked))

	t.flush(after)
	if t.broker.keepsHistory && t.protection.isPlain {
		after.parked = before.parked
	}
	t.awaitParked(after)
	t.awaitEffects(after)

	// An event that was lost has no effect either, but only a stale one is recorded as processed.
	recorded := testdb.Count(t, t.db, "SELECT COUNT(*) FROM processed_messages")
	require.GreaterOrEqual(t, recorded, after.countEffects()+stale, "recorded keys")
}

// flush sends one more event of each order, and waits for it. No duplicate or stale event is then still on its way.
func (t *trial) flush(p prediction) {
	var last []event
	for order, version := range maps.Clone(p.newest) {
		e := t.traffic.add(order, version+1, healthy)
		p.deliver(t.protection.rule, e)
		last = append(last, e)
	}
	t.send(last...)
	t.awaitEffects(p)
}

// awaitEffects waits for exactly the predicted effects. One that is doubled, unexpected or out of order ends the test.
func (t *trial) awaitEffects(p prediction) {
	t.Helper()
	t.await(func() error {
		all, byOrder := column[int](t, "SELECT event FROM effects ORDER BY place"), map[int][]int{}
		for _, id := range all {
			e := t.traffic[id-1]
			got, want := byOrder[e.order], p.effects[e.order]
			place := slices.Index(want, id)
			isInOrder := place == len(got) || t.protection.rule == anyOrder
			if place < 0 || !isInOrder || slices.Contains(got, id) {
				t.Fatalf("event %+v has taken effect after the events %v of its order, want %v", e, got, want)
			}
			byOrder[e.order] = append(got, id)
		}
		for _, e := range t.traffic {
			if slices.Contains(p.effects[e.order], e.id) && !slices.Contains(byOrder[e.order], e.id) {
				return fmt.Errorf("%d events have had no effect, such as %+v", p.countEffects()-len(all), e)
			}
		}
		return nil
	})
}

// awaitParked waits until the predicted events, and no others, are held or in the poison queue.
func (t *trial) awaitParked(p prediction) {
	t.Helper()
	t.await(func() error {
		place, parked := t.parked()
		for _, e := range parked {
			if !slices.Contains(p.parked, e) {
				return fmt.Errorf("event %+v is %s", e, place)
			}
		}
		for _, e := range p.parked {
			// The plugin retries by itself, and then finds an overtaken event stale.
			mayBeGone := !t.protection.isPlain && p.isStale(t.protection.rule, e)
			if !slices.Contains(parked, e) && !mayBeGone {
				return fmt.Errorf("event %+v has had no effect, and is not %s", e, place)
			}
		}
		return nil
	})
}

func (t *trial) parked() (place string, events []event) {
	var payloads [][]byte
	if t.protection.isPlain {
		place, payloads = "in the poison queue", t.broker.poisoned()
	} else {
		place, payloads = "held", column[[]byte](t, "SELECT payload FROM held_messages")
	}
	for _, payload := range payloads {
		var body struct{ Event int }
		require.NoError(t, json.Unmarshal(payload, &body))
		events = append(events, t.traffic[body.Event-1])
	}
	slices.SortFunc(events, func(a, b event) int { return a.id - b.id })
	return place, events
}
