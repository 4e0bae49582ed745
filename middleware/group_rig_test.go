package middleware_test

import (
	"context"
	"database/sql"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Messages have the same effects in a transaction group as alone, so a test of groups must check that its group has
// formed. It also needs virtual time: a group waits only 10 ms for its messages, which a busy machine can miss.

// virtualOnEachDatabase runs a test on each kind of database, in virtual time. The databases keep their own clocks.
func virtualOnEachDatabase(t *testing.T, test func(r *rig)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		synctest.Test(t, func(t *testing.T) { test(newRig(t, database)) })
	})
}

// watchGroups returns the plugin's option that the checks below need. It does not suit a Batch handler, because it uses
// each message's transaction, which splits the batch.
func (r *rig) watchGroups() middleware.PluginOption {
	log := &groupLog{transactions: map[*sql.Tx][]string{}}
	r.groups = log
	return middleware.Observe(func(*deduplicator.Store) (middleware.Observer, error) { return log, nil })
}

// wantSharedTransaction checks that one transaction has called the handler for all these event ids, whether or not it
// has committed.
func (r *rig) wantSharedTransaction(ids ...string) {
	r.Helper()
	r.groups.mu.Lock()
	defer r.groups.mu.Unlock()
	if got := slices.Collect(maps.Values(r.groups.transactions)); !anyContainsAll(got, ids) {
		r.Errorf("the events %q have not shared a transaction; the transactions had %q", ids, got)
	}
}

// wantInFlightTogether checks that the events had all passed the middlewares before any of them had its outcome. That
// shows a group even if it ends before the handler is called for each event.
func (r *rig) wantInFlightTogether(ids ...string) {
	r.Helper()
	r.groups.mu.Lock()
	defer r.groups.mu.Unlock()
	if !anyContainsAll(r.groups.snapshots, ids) {
		r.Errorf("the events %q were never in flight together, only %q", ids, r.groups.snapshots)
	}
}

// wantSeveralInFlight is [rig.wantInFlightTogether] for any two events.
func (r *rig) wantSeveralInFlight() {
	r.Helper()
	r.groups.mu.Lock()
	defer r.groups.mu.Unlock()
	if !slices.ContainsFunc(r.groups.snapshots, func(ids []string) bool { return len(ids) > 1 }) {
		r.Error("no two events were in flight together")
	}
}

// anyContainsAll reports whether one of the lists has each id, and has it as often as ids does.
func anyContainsAll(lists [][]string, ids []string) bool {
	return slices.ContainsFunc(lists, func(list []string) bool {
		missing := ids
		for _, id := range list {
			missing = withoutOne(missing, id)
		}
		return len(missing) == 0
	})
}

// withoutOne returns ids without the first occurrence of id. It leaves its argument unchanged.
func withoutOne(ids []string, id string) []string {
	if i := slices.Index(ids, id); i >= 0 {
		return slices.Concat(ids[:i], ids[i+1:])
	}
	return ids
}

// groupLog is an Observer that records the ids of the events that run together.
type groupLog struct {
	mu           sync.Mutex
	inFlight     []string
	snapshots    [][]string // What was in flight after each arrival.
	transactions map[*sql.Tx][]string
}

// forget makes later checks ignore the groups so far.
func (l *groupLog) forget() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.snapshots = nil
	clear(l.transactions)
}

func (l *groupLog) Try(ctx context.Context, msg *message.Message) (context.Context, func(string, error)) {
	id := msg.Metadata.Get("event_id")
	l.mu.Lock()
	defer l.mu.Unlock()
	l.inFlight = append(l.inFlight, id)
	l.snapshots = append(l.snapshots, slices.Clone(l.inFlight))
	return ctx, func(string, error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.inFlight = withoutOne(l.inFlight, id)
	}
}

func (l *groupLog) Handler(next message.HandlerFunc) message.HandlerFunc {
	return before(func(msg *message.Message) error {
		l.mu.Lock()
		defer l.mu.Unlock()
		// Avoid middleware.Tx, which would change a rerun through JoinDB.
		if tx, ok := msg.Context().Value(sqldb.TxKey{}).(*sql.Tx); ok {
			l.transactions[tx] = append(l.transactions[tx], msg.Metadata.Get("event_id"))
		}
		return nil
	})(next)
}

func (*groupLog) Send(_, _ string, _ *message.Message) func(error) { return func(error) {} }
