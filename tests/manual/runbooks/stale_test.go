package runbooks_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

var versionAsSent = ordering.VersionFromMetadata("version")

func versionAfterReset(msg *message.Message) (int64, error) {
	version, err := ordering.ParseVersion(msg.Metadata.Get("version"))
	if isAfterReset(msg) {
		version += 1_000_000_000 // must exceed every old version
	}
	return version, err
}

func isAfterReset(msg *message.Message) bool { return msg.Metadata.Get("era") == "new" }

func versionInMilliseconds(msg *message.Message) (int64, error) {
	version, err := versionAsSent(msg)
	if version < 100_000_000_000 {
		version *= 1000
	}
	return version, err
}

// versionReset is an incident of docs/operations/stale-events.md, with the operator's choices.
type versionReset struct {
	name             string
	oldBase, newBase int64                // what the producer adds to its counters, before and after the reset
	corrected        ordering.VersionFunc // nil if old and new events look alike
	tooEarly         time.Duration        // how long before the reset the chosen time is
	hasPlugin        bool
}

func TestEventsDroppedAfterAVersionResetComeBack(t *testing.T) {
	t.Parallel()
	for i, reset := range []versionReset{
		{name: "counters start again", corrected: versionAfterReset, tooEarly: time.Hour},
		{name: "the unit changes", corrected: versionInMilliseconds, oldBase: 1_790_000_000_000, newBase: 1_790_000_060},
		{name: "under the plugin", corrected: versionAfterReset, tooEarly: time.Hour, hasPlugin: true},
		{name: "events look alike", tooEarly: time.Hour},
	} {
		// By default the later cases are small, and take turns on the brokers. All take turns on the databases.
		isWhole, dropped := i == 0 || need.Long(), 60
		if isWhole {
			dropped = 400
		}
		for j, brokerName := range []string{"rabbitmq", "kafka"} {
			if !isWhole && i%2 != j {
				continue
			}
			t.Run(reset.name+"/"+brokerName, func(t *testing.T) {
				t.Parallel()
				testdb.On(t, testdb.InTurn(i/2+j, testdb.Remote), func(t *testing.T, database *testdb.Database) {
					reset.follow(newStatusSite(t, brokerName, database, reset.hasPlugin), dropped)
				})
			})
		}
	}
}

func (r versionReset) follow(s *statusSite, dropped int) {
	oldState := func(order string, n int) state { return state{order, "old", r.oldBase + int64(n)} }
	newState := func(order string, n int) state { return state{order, "new", r.newBase + int64(n)} }

	// Beside 30 orders whose events are dropped, one has no event in the period, one is created in it, and the new
	// counter of one passes its old version. The producer goes on with the events of a busy one.
	before := []state{oldState("idle", 50), oldState("passed", 2), oldState("busy", 50_000)}
	during := []state{newState("created", 1), newState("created", 2)}
	all := []string{"idle", "passed", "created"}
	for n := range 4 {
		during = append(during, newState("passed", n+1))
	}
	for i := range 30 {
		order := fmt.Sprint("order-", i)
		all, before = append(all, order), append(before, oldState(order, 49), oldState(order, 50))
	}
	for i := range dropped {
		during = append(during, newState(fmt.Sprint("order-", i%30), 1+i/30))
	}

	s.dropEqualVersions() // The counter that passes its old version also meets it.
	stop := s.start(versionAsSent)
	s.send(before...)
	// This stands for a quiet minute before the reset.
	testdb.Exec(s, s.db, "UPDATE processed_messages SET processed_at = processed_at - INTERVAL '1' MINUTE")
	resetAt := time.Now().Add(-time.Second)
	s.send(during...)
	if r.corrected != nil { // Two old events are processed after the reset. The first takes effect.
		s.send(oldState("order-0", 51), oldState("order-1", 48))
	}
	testdb.Want(s, s.db, 0, "SELECT COUNT(*) FROM states WHERE era = 'new' AND order_id LIKE 'order-%'")
	live := &producer{site: s, event: func(n int) state { return newState("busy", n) }}
	live.resume()

	require.Len(s, procedure.RecoverStaleEvents.Steps(s.T), 5)

	// Step 1.
	if s.isOnRabbitMQ() {
		live.pause()
		s.stopWithEmptyQueues(stop)
	} else {
		stop()
		live.awaitEvents()
	}
	since := resetAt.Add(-r.tooEarly)
	want, wantOfOther, storedOfOther := s.applied(repairedHandler), s.applied(otherHandler), s.stored(otherHandler)

	// Steps 2 and 3.
	version, keysSince := r.corrected, since
	if r.corrected == nil {
		version, keysSince = versionAsSent, resetAt
		testdb.Exec(s, s.db, s.printed("(DELETE FROM entity_versions.*);"))
	}
	s.deleteKeys(keysSince)
	require.Equal(s, storedOfOther, s.stored(otherHandler))

	// Steps 4 and 5. A further event of each order shows that the replay has passed.
	s.replay(since)
	if s.isOnRabbitMQ() {
		live.resume()
	}
	s.start(version)
	live.awaitEvents()
	live.pause()
	if r.corrected != nil { // Old events that arrive only now must neither take effect nor block later ones.
		s.send(oldState("idle", 47), oldState("order-2", 47))
	}
	var after []state
	for _, order := range all {
		after = append(after, newState(order, 20))
	}
	s.send(after...)

	for _, event := range slices.Concat(during, live.sent, after) {
		want[event.order] = append(want[event.order], event)
	}
	require.Equal(s, want, s.applied(repairedHandler))

	for _, event := range after { // The other handler still compares the versions as they are sent.
		if earlier := wantOfOther[event.order]; event.version > earlier[len(earlier)-1].version {
			wantOfOther[event.order] = append(earlier, event)
		}
	}
	require.Equal(s, wantOfOther, s.applied(otherHandler))
}

// current returns an event with the stored version of each order that a backfill covers.
func current(era string) []state {
	return []state{{"first", era, 0}, {"quiet", era, 5}, {"busy", era, 5}}
}

func TestBackfillTakesEffectOnceAlthoughItsOtherTriesArePoisoned(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		const hasPlugin = false
		s := newStatusSite(t, "rabbitmq", database, hasPlugin)
		s.start(versionAsSent)
		s.send(current("live")...)
		testdb.Exec(t, s.db, s.printed("(UPDATE entity_versions.*);"))

		// A poisoned event leaves no key to wait for, so a last event of each order shows that the others have passed.
		last := []state{{"first", "last", 9}, {"quiet", "last", 9}, {"busy", "last", 9}}
		require.NoError(t, s.publishStates(slices.Concat(current("backfill"), current("further backfill"), last)...))
		app.Await(t, "the last events", func() bool {
			return testdb.Count(t, s.db, "SELECT COUNT(*) FROM states WHERE era = 'last'") == 2*len(last)
		})

		want, wantOfOther := map[string][]state{}, map[string][]state{}
		for i, live := range current("live") {
			want[live.order] = []state{live, current("backfill")[i], last[i]}
			wantOfOther[live.order] = []state{live, last[i]}
		}
		require.Equal(t, want, s.applied(repairedHandler))
		require.Equal(t, wantOfOther, s.applied(otherHandler))
		testdb.Want(t, s.db, 5*len(last), "SELECT COUNT(*) FROM processed_messages") // No other event was dropped.
	})
}

func TestBackfillWithTheStoredVersionsTakesEffectOnce(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		const hasPlugin = false
		s := newStatusSite(t, "rabbitmq", database, hasPlugin)
		s.dropEqualVersions()
		s.start(versionAsSent)
		s.send(current("live")...)
		s.send(current("dropped backfill")...)

		testdb.Exec(t, s.db, s.printed("(UPDATE entity_versions.*);"))
		s.send(state{"quiet", "late", 4}, state{"busy", "live", 6})
		s.send(slices.Concat(current("dropped backfill"), current("backfill"), current("further backfill"))...)

		require.Equal(t, map[string][]state{
			"first": {{"first", "live", 0}, {"first", "backfill", 0}},
			"quiet": {{"quiet", "live", 5}, {"quiet", "backfill", 5}},
			"busy":  {{"busy", "live", 5}, {"busy", "live", 6}},
		}, s.applied(repairedHandler))
		testdb.Want(t, s.db, 0, "SELECT COUNT(*) FROM states WHERE era <> 'live' AND consumer_name = '"+otherHandler+"'")
	})
}
