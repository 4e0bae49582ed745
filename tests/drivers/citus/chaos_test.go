package citus_test

import (
	"context"
	"database/sql"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/chaos"
)

// outage is longer than an instance tolerates failed heartbeats.
const outage = 7 * time.Second

func TestChaos(t *testing.T) {
	s := newTenant(t, testdb.PGX)
	var twoPhaseCommits atomic.Int64
	pools := []*sql.DB{s.openCounting(t, &twoPhaseCommits), s.openCounting(t, &twoPhaseCommits)}
	killFor := func(d time.Duration) func(*testing.T) {
		return func(t *testing.T) {
			own, _ := s.workers(t)
			restart := s.kill(t, own)
			time.Sleep(d)
			restart()
		}
	}
	chaos.Run(t, pools,
		chaos.Fault{Name: "the store's worker is killed and restarts at once", Inject: func(t *testing.T) {
			require.Positive(t, twoPhaseCommits.Swap(0), "creating tables takes two phases, so the count does not work")
			killFor(0)(t)
		}},
		chaos.Fault{Name: "the store moves, and blocks writes meanwhile", Inject: func(t *testing.T) {
			_, other := s.workers(t)
			s.moveTo(t, other, "block_writes")
		}},
		chaos.Fault{Name: "the store's worker is killed and stays down", Inject: killFor(outage)},
		chaos.Fault{Name: "a worker is added, and the store moves to it", Inject: func(t *testing.T) {
			_, spare := s.workers(t)
			const add = "SELECT citus_add_node($1, $2::text::int)"
			t.Cleanup(func() { _, _ = s.db.ExecContext(context.WithoutCancel(t.Context()), add, spare.host, spare.port) })
			testdb.Exec(t, s.db, "SELECT citus_remove_node($1, $2::text::int)", spare.host, spare.port)
			testdb.Exec(t, s.db, add, spare.host, spare.port)
			s.moveTo(t, spare, "auto")
		}},
	)
	// A worker that restarts between the two phases hides the transaction's rows from the entity's next event.
	require.Zero(t, twoPhaseCommits.Load(), "transactions of the service were committed in two phases")
}

// openCounting returns a pool that counts its two-phase commits.
func (s tenant) openCounting(t *testing.T, count *atomic.Int64) *sql.DB {
	t.Helper()
	const prepare = "PREPARE TRANSACTION"
	config := testdb.Must(pgx.ParseConfig(s.DSN))(t)
	config.RuntimeParams["citus.log_remote_commands"] = "on"
	config.RuntimeParams["citus.grep_remote_commands"] = prepare + "%"
	config.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) {
		if strings.Contains(notice.Message, prepare) {
			count.Add(1)
		}
	}
	db := stdlib.OpenDB(*config)
	db.SetMaxOpenConns(10)
	t.Cleanup(func() { _ = db.Close() })
	return db
}
