package failover_test

import (
	"context"
	"database/sql/driver"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// onTwoMachines returns a DSN without timeouts, which names two machines before one database, and the first machine.
func onTwoMachines(t *testing.T) (dsn string, first *machine) {
	database := testdb.Create(t, testdb.PGX).Through(t, func(server string) string {
		var second *machine
		first, second = newMachines(t, server, server)
		return fmt.Sprint(first.address(), ",", second.address())
	})
	return database.DSN, first
}

// behindProxy returns a DSN without timeouts, which names one proxy before a database.
func behindProxy(t *testing.T) (dsn string, p *proxy.Proxy) {
	database := testdb.Create(t, testdb.PGX).Through(t, func(server string) string {
		p = proxy.New(t, server)
		return p.Address
	})
	return database.DSN, p
}

func TestStoreOnOpenDBStartsWhileTheFirstMachineIsLost(t *testing.T) {
	t.Parallel()
	dsn, first := onTwoMachines(t)
	first.dropPackets()
	isNew, err := core.StoreOf(openStore(t, stores.OpenDB, dsn)).Process(t.Context(), claimOf("a"), nothing)
	require.NoError(t, err)
	require.True(t, isNew)
}

func TestWaitForAConnectionNamesTheLostAddress(t *testing.T) {
	t.Parallel()
	dsn, first := onTwoMachines(t)
	store := openStore(t, "pgx", dsn)
	core.StoreOf(store).Database().SetMaxIdleConns(0)
	first.dropPackets()
	_, err := core.StoreOf(store).Process(t.Context(), claimOf("a"), nothing)
	require.ErrorIs(t, err, deduplicator.ErrUnavailable)
	require.NotErrorIs(t, err, context.Canceled)
	require.Regexp(t, "no connection was free.* are in use.*"+first.address().String(), text.Loggable(err).Error())
}

func TestPgxpoolGetsAWarningOnlyForSeveralServersWithoutAConnectTimeout(t *testing.T) {
	t.Parallel()
	warnings := func(dsn string) string { return strings.Join(openStore(t, stores.Pool, dsn).Warnings(), "\n") }
	twoServers, _ := onTwoMachines(t)
	oneServer, _ := behindProxy(t)
	require.Contains(t, warnings(twoServers), "add connect_timeout=2")
	require.NotContains(t, warnings(twoServers+"&connect_timeout=30"), "connect_timeout")
	require.NotContains(t, warnings(oneServer), "connect_timeout")
}

// For a caller that waits at the pool's limit, database/sql connects in the background, without a deadline.
func TestFullPoolOfOpenDBOutlivesAnUnansweredLogin(t *testing.T) {
	onlyLong(t)
	var m *machine
	database := testdb.Create(t, testdb.PGX).Through(t, func(server string) string {
		m = startMachine(t, must(net.Listen("tcp", "127.0.0.1:0"))(t), server)
		return m.address().String()
	})
	db := openStoreOfSize(t, stores.OpenDB, database.DSN, 1).DB()
	only := must(db.Conn(t.Context()))(t)
	waits := db.Stats().WaitCount
	defer async.Background(t.Context(), func(ctx context.Context) { _ = db.PingContext(ctx) })()
	await(t, "a caller that waits for the pool", func() bool { return db.Stats().WaitCount > waits })

	m.ignoresNextLogin.Store(true)
	_ = only.Raw(func(any) error { return driver.ErrBadConn }) // The pool replaces the connection.
	await(t, "a login that gets no answer", func() bool { return !m.ignoresNextLogin.Load() })

	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute)
	defer cancel()
	for db.PingContext(ctx) != nil {
		require.NoError(t, ctx.Err(), "the pool still waits for that login")
	}
}

func TestOpenDBWaitsForASingleServerThatWakesUp(t *testing.T) {
	onlyLong(t)
	dsn, p := behindProxy(t)
	p.Stall()
	defer time.AfterFunc(50*time.Second, p.Release).Stop()
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(dsn))(t))
	require.NoError(t, db.PingContext(t.Context()))
	require.NoError(t, db.Close())
}

func TestDefaultConnectTimeoutOfOpenDBDoesNotLimitHooks(t *testing.T) {
	t.Parallel()
	dsn, _ := onTwoMachines(t)
	var hadDeadlines []bool
	hook := func(ctx context.Context) error {
		_, hasDeadline := ctx.Deadline()
		hadDeadlines = append(hadDeadlines, hasDeadline)
		return nil
	}
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(dsn))(t),
		stdlib.OptionBeforeConnect(func(ctx context.Context, _ *pgx.ConnConfig) error { return hook(ctx) }),
		stdlib.OptionAfterConnect(func(ctx context.Context, _ *pgx.Conn) error { return hook(ctx) }))
	require.NoError(t, db.PingContext(t.Context()))
	require.NoError(t, db.Close())
	require.Equal(t, []bool{false, false}, hadDeadlines)
}
