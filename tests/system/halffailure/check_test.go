package halffailure_test

import (
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// effect is a committed row of the handler.
type effect struct {
	event
	inOrder bool   // See instance.promisesOrder.
	output  string // UUID
}

// effects returns all effects in the order of writing.
func (s *service) effects() (effects []effect) {
	rows := testdb.Must(s.db.QueryContext(s.t.Context(), "SELECT entity, number, in_order, output FROM effects ORDER BY id"))(s.t)
	defer rows.Close()
	for rows.Next() {
		var e effect
		require.NoError(s.t, rows.Scan(&e.entity, &e.number, &e.inOrder, &e.output))
		effects = append(effects, e)
	}
	require.NoError(s.t, rows.Err())
	return effects
}

func (s *service) awaitEffects(what string, events []event) {
	s.t.Helper()
	missing := slices.Clone(events)
	defer func() {
		if len(missing) > 0 {
			s.t.Logf("%d of %d events have no effect, such as %v; %d are held", len(missing), len(events),
				missing[:min(10, len(missing))], testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM held_messages"))
		}
	}()
	s.awaitNone(what, func() int {
		done := map[event]bool{}
		for _, e := range s.effects() {
			done[e.event] = true
		}
		missing = slices.DeleteFunc(missing, func(e event) bool { return done[e] })
		return len(missing)
	})
}

// awaitOutputs returns when the outputs of the effects so far have come through the broker.
func (s *service) awaitOutputs() {
	s.t.Helper()
	if s.has(noOutputs) {
		return
	}
	missing := s.effects()
	defer func() {
		if len(missing) > 0 {
			s.t.Logf("%d effects have no output, such as %v", len(missing), missing[0])
		}
	}()
	s.awaitNone("the outputs", func() int {
		s.mu.Lock()
		defer s.mu.Unlock()
		missing = slices.DeleteFunc(missing, func(e effect) bool {
			_, arrived := s.outputs[e.output]
			return arrived
		})
		return len(missing)
	})
}

// drainAndCheck waits until no work is left, stops the instances, and checks the guarantees.
func (s *service) drainAndCheck() {
	s.awaitEffects("all effects", s.traffic.events())
	s.awaitOutputs()
	s.await("no held message and no stored output", func() bool {
		return testdb.Count(s.t, s.db, "SELECT (SELECT COUNT(*) FROM held_messages) + COUNT(*) FROM output_messages") == 0
	})
	s.follower.stop()
	s.leader.stop()

	effects := s.effects()
	s.checkExactlyOnce(effects)
	s.checkOrder(effects)
}

func (s *service) checkExactlyOnce(effects []effect) {
	times := map[event]int{}
	for _, e := range effects {
		times[e.event]++
	}
	for _, e := range s.traffic.events() {
		require.Equal(s.t, 1, times[e], "effects of %v", e)
		delete(times, e)
	}
	require.Empty(s.t, times, "effects of events that the filter drops")

	if !s.has(noOutputs) { // Each effect's output has arrived, so any other is of a transaction that was undone.
		s.mu.Lock()
		defer s.mu.Unlock()
		require.Equal(s.t, len(effects), len(s.outputs), "distinct outputs")
	}
}

func (s *service) checkOrder(effects []effect) {
	s.mu.Lock()
	defer s.mu.Unlock()
	last := map[string]effect{}
	for _, e := range effects {
		if !e.inOrder {
			continue
		}
		if previous, exists := last[e.entity]; exists {
			require.Greater(s.t, e.number, previous.number, "order of the effects of %s", e.entity)
			require.GreaterOrEqual(s.t, s.outputs[e.output], s.outputs[previous.output],
				"the output of %v has overtaken that of %v", e.event, previous.event)
		}
		last[e.entity] = e
	}
	require.NotEmpty(s.t, last, "effects whose order is promised")
}
