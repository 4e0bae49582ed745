package drivers_test

import (
	"context"
	"database/sql"
	"os/user"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// The server imitates Neon's settings. Only synchronous_commit differs, because no standby would confirm a commit here.
func TestFsyncMayBeOffOnlyOnNeon(t *testing.T) {
	t.Parallel()
	server := services.NewInstance(t, services.Postgres)
	warningsWith := func(standby, commit string) string {
		db := testdb.Must(sql.Open("pgx", server.Value()+"&synchronous_commit="+commit))(t)
		defer func() { require.NoError(t, db.Close()) }()
		testdb.Exec(t, db, "ALTER SYSTEM SET fsync = off")
		testdb.Exec(t, db, "ALTER SYSTEM SET synchronous_standby_names = '"+standby+"'")
		require.NoError(t, server.Restart(t.Context()))
		db.SetMaxIdleConns(0) // The restart has closed them.
		return strings.Join(teststore.Open(t, db).Warnings(), "\n")
	}
	require.Contains(t, warningsWith("replica", "local"), "fsync is off")
	require.Empty(t, warningsWith("walproposer", "local"))
	require.Regexp(t, `^synchronous_commit is off.*$`, warningsWith("walproposer", "off"))
}

// A reader of Aurora MySQL has innodb_read_only on and read_only off. MariaDB can be started like that.
func TestAuroraReaderIsUnavailable(t *testing.T) {
	t.Parallel()
	server := services.NewInstance(t, services.MariaDB)
	db := testdb.Must(sql.Open("mysql", server.Value()))(t)
	defer func() { require.NoError(t, db.Close()) }()
	db.SetMaxIdleConns(0) // They would not survive the restart.
	store := teststore.Open(t, db)
	teststore.Works(t, store)
	var data string
	require.NoError(t, db.QueryRowContext(t.Context(), "SELECT @@datadir").Scan(&data))
	require.NoError(t, server.Stop(t.Context()))

	host, port, _ := strings.Cut(server.Addr(), ":")
	account := testdb.Must(user.Current())(t).Username
	stop := async.Background(t.Context(), func(ctx context.Context) {
		_, err := server.Tool(ctx, "mariadbd", "--no-defaults", "--innodb-read-only", "--user="+account, "--datadir="+data,
			"--tmpdir="+data, "--bind-address="+host, "--port="+port, "--socket=s.sock")
		if ctx.Err() == nil {
			t.Errorf("the reader has ended: %v", err)
		}
	})
	defer stop()
	require.Eventually(t, func() bool { return db.PingContext(t.Context()) == nil }, 3*time.Minute, 50*time.Millisecond)

	teststore.Refused(t, db, deduplicator.ErrUnavailable, "takes no writes")
	// A reader can lag, and still have a key that was deleted so that its message runs again.
	duplicates := testdb.Must(core.StoreOf(store).Duplicates(t.Context(), []core.Claim{teststore.Claim("works")}))(t)
	require.Equal(t, []bool{false}, duplicates)
}
