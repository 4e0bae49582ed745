package storejobs_test

import (
	"context"
	"database/sql"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/storejobs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

const pauseStock = "INSERT INTO handler_controls (consumer_name, paused, paused_by, breaker_resets) VALUES ('stock', TRUE, '', 0)"

// rig is a store that counts the statements which read the controls, including the poll.
type rig struct {
	*testing.T
	store *core.Store
	reads atomic.Int32
}

func newRig(t *testing.T, db *sql.DB) *rig {
	r := &rig{T: t}
	counted := testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && strings.Contains(e.Query, "handler_controls") {
			r.reads.Add(1)
		}
		return nil
	})
	r.store = testdb.Must(core.Open(t.Context(), counted, core.Config{Service: "shop"}))(t)
	return r
}

func (r *rig) readsIn(d time.Duration) int {
	r.reads.Store(0)
	time.Sleep(d)
	return int(r.reads.Load())
}

// router is what the handlers of a Router share.
type router struct {
	watermill.NopLogger
	warnings sync.Map
	errors   atomic.Int32
}

func (r *router) Error(string, error, watermill.LogFields) { r.errors.Add(1) }

func (r *rig) start(name string, of *router) (controls <-chan storejobs.Controls, stop func()) {
	h := &storejobs.Handler{
		Member: testdb.Must(r.store.Join(r.Context(), name, "orders"))(r), Logger: of,
		Controls: make(chan storejobs.Controls, 1), RouterWarnings: &of.warnings, RouterStarted: func() bool { return true },
	}
	r.Cleanup(h.Member.Leave)
	stop = sync.OnceFunc(r.store.Jobs().Start(r.Context(), h))
	r.Cleanup(stop)
	return h.Controls, stop
}

func TestJobsRunOnceForAllRoutersUntilTheLastHandlerStops(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		r := newRig(t, db)
		testdb.Exec(t, db, pauseStock)
		_, stopFirst := r.start("billing", &router{})
		controls, stopSecond := r.start("stock", &router{})
		require.Equal(t, 10, r.readsIn(10500*time.Millisecond))
		require.True(t, wait.Receive(t, "the pause", controls).Paused)

		stopFirst()
		testdb.Exec(t, db, "UPDATE handler_controls SET paused = FALSE")
		time.Sleep(time.Second)
		require.False(t, wait.Receive(t, "the end of the pause", controls).Paused)

		stopSecond()
		require.Zero(t, r.readsIn(time.Minute))
		controls, _ = r.start("shipping", &router{})
		require.Zero(t, wait.Receive(t, "the controls", controls), "the jobs start again")
	})
}

func TestOutboxAloneReadsNoControls(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		r := newRig(t, db)
		defer r.store.Jobs().Start(t.Context())()
		require.Zero(t, r.readsIn(2*time.Minute))
	})
}

func TestEachRouterLogsEachWarningOfTheStoreOnce(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		r, first, second := newRig(t, db), &router{}, &router{}
		r.start("stock", first)
		r.start("billing", first)
		const warnings = 100
		for i := range warnings {
			r.store.Warn(strings.Repeat("!", i+1))
		}
		time.Sleep(time.Minute)
		r.start("shipping", second)
		require.Len(t, r.store.Warnings(), warnings)
		require.EqualValues(t, warnings, first.errors.Load())
		require.EqualValues(t, warnings, second.errors.Load())
	})
}
