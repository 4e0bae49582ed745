// Package chaos runs a service on a database cluster while a test breaks the cluster, and checks that no effect or
// output is lost, and no effect doubled or reordered. The broker is in memory, so all faults are the database's.
package chaos

import (
	"database/sql"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

const (
	shards   = 4
	entities = 8

	// lead is how many events of an entity are published ahead of its effects. It keeps every shard busy.
	lead = 8
)

// Fault breaks the cluster while messages are in flight.
type Fault struct {
	Name string

	// Inject returns once the service can work again, at least after reconnecting.
	Inject func(t *testing.T)
}

// Run starts one instance of the service on each pool, and injects the faults one after another. The pools must reach
// the same empty database, and have ten connections or more. Run itself loses the responses to some commits.
//
// Before each fault and after the last, every entity must advance by CHAOS_STEP events, 20 by default.
func Run(t *testing.T, pools []*sql.DB, faults ...Fault) {
	t.Helper()
	r := &run{t: t, db: pools[0], step: int(env.Number(t, "CHAOS_STEP", 20))}
	r.createAccounts()
	for number, pool := range pools {
		r.instances = append(r.instances, r.startInstance(number, pool))
	}
	stopPublishing := r.startPublishing()
	for _, fault := range faults {
		r.awaitProgress("before " + fault.Name)
		t.Logf("%s, at event %d", fault.Name, r.published.Load())
		fault.Inject(t)
	}
	r.awaitProgress("after the last fault")
	stopPublishing()
	r.check()
}

type run struct {
	t         *testing.T
	db        *sql.DB
	step      int
	instances []*instance
	outputs   outputLog

	published     atomic.Int64 // The number of each entity's latest event.
	lostResponses atomic.Int64
	heldOnce      sync.Map // The events that have failed on purpose.
}

func entityName(entity int) string { return fmt.Sprint("entity-", entity) }

// createAccounts makes a row for each handler and entity. Its counters show any event that is missed, doubled or late.
func (r *run) createAccounts() {
	testdb.Exec(r.t, r.db, "CREATE TABLE accounts (handler varchar(20), entity varchar(20), latest int NOT NULL, "+
		"applied int NOT NULL, skips int NOT NULL, repeats int NOT NULL, PRIMARY KEY (handler, entity))")
	for _, h := range handlers {
		for entity := range entities {
			testdb.Exec(r.t, r.db, fmt.Sprintf("INSERT INTO accounts VALUES ('%s', '%s', 0, 0, 0, 0)", h.name, entityName(entity)))
		}
	}
}

// slowest returns the event that all handlers have reached for all entities, or 0 while the cluster does not respond.
func (r *run) slowest() (number int64) {
	_ = r.db.QueryRowContext(r.t.Context(), "SELECT MIN(latest) FROM accounts").Scan(&number)
	return number
}

func (r *run) startPublishing() (stop func()) {
	done := make(chan struct{})
	var running sync.WaitGroup
	running.Go(func() {
		for {
			for limit := r.slowest() + lead; r.published.Load() < limit; {
				r.publish(int(r.published.Add(1)))
			}
			select {
			case <-done:
				return
			case <-time.After(10 * time.Millisecond):
			}
		}
	})
	stop = sync.OnceFunc(func() {
		close(done)
		running.Wait()
	})
	r.t.Cleanup(stop)
	return stop
}

// publish delivers one event of each entity. Odd shards go to all instances, so that duplicates race. Even shards go
// to one, since a duplicate would make up for a message that was acked and lost.
func (r *run) publish(number int) {
	for entity := range entities {
		shard := entity % shards
		for i, instance := range r.instances {
			if shard%2 == 1 || shard/2%len(r.instances) == i {
				instance.deliver(shard, entityName(entity), number)
			}
		}
	}
}

func (r *run) awaitProgress(when string) {
	r.t.Helper()
	goal := r.published.Load() + int64(r.step)
	app.Await(r.t, "progress "+when, func() bool { return r.slowest() >= goal })
}

func (r *run) check() {
	t, last := r.t, int(r.published.Load())
	t.Helper()
	app.Await(t, "the last events", func() bool { return r.slowest() == int64(last) })
	for _, instance := range r.instances {
		instance.awaitAcks(t)
	}
	testdb.Await(t, r.db, 0, "SELECT COUNT(*) FROM held_messages")
	testdb.Await(t, r.db, 0, "SELECT COUNT(*) FROM output_messages")

	testdb.Want(t, r.db, 0, "SELECT SUM(repeats) FROM accounts")
	for _, h := range handlers {
		if !h.appliesAll {
			continue
		}
		own := " FROM accounts WHERE handler = '" + h.name + "'"
		testdb.Want(t, r.db, 0, "SELECT SUM(skips)"+own)
		testdb.Want(t, r.db, entities*last, "SELECT SUM(applied)"+own)
		for entity := range entities {
			r.outputs.check(t, h.name, entityName(entity), last)
		}
	}
	require.Positive(t, r.lostResponses.Load(), "no response to a commit was lost")
	t.Logf("%d events for each of %d handlers; %d responses to commits were lost",
		entities*last, len(handlers), r.lostResponses.Load())
}
