package main

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestLoginToASilentServerEnds(t *testing.T) {
	withoutOwnFiles(t)
	lostMachine, silentProxy := offline, offline
	lostMachine.dial = func(ctx context.Context, _, _ string) (net.Conn, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	silentProxy.dial = func(context.Context, string, string) (net.Conn, error) {
		unanswered, _ := net.Pipe()
		return unanswered, nil
	}
	for _, c := range []struct {
		dsn     string
		network network
		want    time.Duration
	}{
		{"postgres://db/shop", lostMachine, 2 * time.Minute},
		{"postgres://db/shop?sslmode=disable", silentProxy, 2 * time.Minute},
		{"postgres://db:1,db:2/shop", lostMachine, 2 * 20 * time.Second},
		{"postgres://db/shop?connect_timeout=300", lostMachine, 5 * time.Minute},
		{"tcp(db)/shop", lostMachine, 10 * time.Second},
		{"tcp(db)/shop", silentProxy, 10*time.Second + 2*time.Minute},
		{"tcp(db)/shop?timeout=5m", lostMachine, 5 * time.Minute},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
			defer cancel()
			started := time.Now()
			_, err := c.network.connect(ctx, c.dsn)
			assert.ErrorContains(t, err, "not answered in time", c.dsn)
			assert.Equal(t, c.want, time.Since(started), c.dsn)
		})
	}
}

func TestDoctorReachesTheSecondServerWhenTheFirstIsSilent(t *testing.T) {
	if !need.Long() {
		t.Skip("each connection waits 20 s for the first server: set TEST_LONG=1")
	}
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	testdb.Must(deduplicator.Open(t.Context(), database.Open(t)))(t)
	silent := testdb.Must(net.Listen("tcp", "127.0.0.1:0"))(t) // Nothing accepts its connections.
	defer func() { _ = silent.Close() }()
	twoServers := database.Through(t, func(server string) string { return silent.Addr().String() + "," + server })

	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	const failed, noPrefix = 1, ""
	verdict := run(ctx, database.DSN, noPrefix, []string{"doctor"}) // It depends on the server's settings.
	require.NotEqual(t, failed, verdict)
	assert.Equal(t, verdict, run(ctx, twoServers.DSN+"&target_session_attrs=read-write", noPrefix, []string{"doctor"}))
}
