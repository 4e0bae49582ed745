package core_test

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// idlePool is a store behind a proxy, whose pool has testdb.PoolSize idle connections.
type idlePool struct {
	*core.Store
	network *proxy
	idle    func() int
}

// onIdlePools runs a test on each kind of pool. The pools have room for size connections.
func onIdlePools(t *testing.T, size int, test func(t *testing.T, p idlePool)) {
	t.Helper()
	for name, driver := range map[string]testdb.Driver{"pgx": testdb.PGX, "pgxpool": testdb.PGX, "mysql": testdb.MySQL} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := idlePool{network: &proxy{before: func(string) bool { return true }}}
			database := p.network.inFrontOf(t, testdb.Create(t, driver))
			if name == "pgxpool" {
				pool := must(pgxpool.New(t.Context(), fmt.Sprint(database.DSN, "&pool_max_conns=", size)))(t)
				t.Cleanup(pool.Close)
				p.Store = core.StoreOf(must(pgxstore.Open(t.Context(), pool))(t))
				p.idle = func() int { return int(pool.Stat().IdleConns()) }
			} else {
				db := database.Open(t)
				db.SetMaxOpenConns(size)
				p.Store, p.idle = core.StoreOf(open(t, db)), func() int { return db.Stats().Idle }
			}
			t.Cleanup(p.network.cut) // Pools wait for their silent connections.
			fillPool(t, p.Database().DB)
			time.Sleep(1100 * time.Millisecond) // From then on, pgx checks a connection before it hands it out.
			test(t, p)
		})
	}
}

// firstUses are the calls with which a message can meet the pool.
var firstUses = map[string]func(ctx context.Context, store *core.Store) error{
	"Admit": func(ctx context.Context, store *core.Store) error { return store.Admit(ctx, "stock") },
	"Process": func(ctx context.Context, store *core.Store) error {
		_, err := store.Process(ctx, claimOf("a"), nothing)
		return err
	},
}

func TestWaitForOneSilentConnectionTakesTheOthersOutOfThePool(t *testing.T) {
	t.Parallel()
	for name, use := range firstUses {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onIdlePools(t, 2*testdb.PoolSize, func(t *testing.T, p idlePool) {
				p.network.forget()
				ctx, cancel := context.WithCancel(t.Context())
				var waiting sync.WaitGroup
				defer waiting.Wait()
				defer cancel()
				waiting.Go(func() { assert.Error(t, use(ctx, p.Store)) })
				require.Eventually(t, func() bool { return p.idle() == 0 }, patience, 10*time.Millisecond)
				noError(t, use(t.Context(), p.Store))
			})
		})
	}
}

func TestStatementThatTimesOutTakesSilentConnectionsOutOfThePool(t *testing.T) {
	t.Parallel()
	onIdlePools(t, 2*testdb.PoolSize, func(t *testing.T, p idlePool) {
		p.network.forget()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := p.Database().Now(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Eventually(t, func() bool { return p.idle() == 0 }, patience, 10*time.Millisecond)
		works(t, core.Wrap[deduplicator.Store](p.Store))
	})
}

func TestFullPoolOfSilentConnectionsCostsOneAttempt(t *testing.T) {
	t.Parallel()
	if !need.Long() {
		t.Skip("it waits for 30 s; make test-long runs it")
	}
	for name, use := range firstUses {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onIdlePools(t, testdb.PoolSize, func(t *testing.T, p idlePool) {
				p.network.forget()
				require.ErrorIs(t, use(t.Context(), p.Store), core.ErrUnavailable)
				noError(t, use(t.Context(), p.Store))
				assert.NotContains(t, strings.Join(p.Warnings(), "\n"), "exhausted")
			})
		})
	}
}

// MySQL's driver sends no pings of its own, so all that the proxy sees are the store's.
func TestSlowDatabaseGetsOneRoundOfPingsAndKeepsItsConnections(t *testing.T) {
	t.Parallel()
	const ping, delay = "\x01\x00\x00\x00\x0e", 4 * time.Second
	var isSlow atomic.Bool
	var pings atomic.Int32
	network := &proxy{before: func(request string) bool {
		if isSlow.Load() && request == ping {
			pings.Add(1)
		}
		if isSlow.Load() && (request == ping || strings.Contains(request, "START TRANSACTION")) {
			time.Sleep(delay)
		}
		return true
	}}
	db := network.inFrontOf(t, testdb.Create(t, testdb.MySQL)).Open(t)
	store := open(t, db)
	fillPool(t, db)
	connections := network.accepted()

	isSlow.Store(true)
	var messages sync.WaitGroup
	for worker := range 2 {
		messages.Go(func() {
			for i := range 3 {
				_, err := core.StoreOf(store).Process(t.Context(), claimOf(fmt.Sprint(worker, i)), nothing)
				assert.NoError(t, err)
			}
		})
	}
	messages.Wait()
	assert.Positive(t, pings.Load())
	assert.Less(t, int(pings.Load()), testdb.PoolSize)
	fillPool(t, db)
	assert.Equal(t, connections, network.accepted())
}

// fillPool leaves the pool with testdb.PoolSize idle connections.
func fillPool(t *testing.T, db *sql.DB) {
	t.Helper()
	var conns []*sql.Conn
	for range testdb.PoolSize {
		conns = append(conns, must(db.Conn(t.Context()))(t))
	}
	for _, conn := range conns {
		noError(t, conn.Close())
	}
}
