package sim_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A firewall can drop one connection without telling either side, and TCP then needs a quarter of an hour. This test
// does that to each of the store's statements in turn. There is no HandlerTimeout that could end the wait instead.
func TestEveryStatementGivesUpASilentConnection(t *testing.T) {
	db := newDatabase(t)
	for _, guard := range []guard{keepOrder, rejectStale} {
		t.Run(string(guard), func(t *testing.T) { dropEachStatement(t, db, guard) })
	}
}

func dropEachStatement(t *testing.T, db *database, guard guard) {
	s := scenario{
		seed: 1, instances: 1, calmAfter: 2 * time.Second,
		service: service{guard: guard, groups: 8, noTimeout: true},
		script:  []action{{time.Second, func(w *world) { w.instances[0].crash() }}},
	}
	// An event is held with others behind it. The crash makes their retries suspects. The last one has a duplicate.
	for n := range 3 {
		s.traffic = append(s.traffic, publication{event: newEvent(0, n+1)})
	}
	s.traffic[0].event.failure, s.traffic[0].event.failsUntil = errHandler, s.calmAfter
	s.traffic = append(s.traffic, publication{s.calmAfter, s.traffic[2].event})
	s.traffic[1].event.outputFailure = errRefused

	for dropped := true; dropped; {
		s.dropsStatement++
		dropped = false
		t.Run(fmt.Sprint(s.dropsStatement), func(t *testing.T) {
			dropped = true // A failure is no reason to skip the other statements.
			dropped = simulate(t, db, s).reached(silentConnection)
		})
		require.Less(t, s.dropsStatement, 100, "the store has fewer statements, so the schedule fails without a fault")
	}
	require.Greater(t, s.dropsStatement, 15, "the schedule uses too few of the store's statements")
}
