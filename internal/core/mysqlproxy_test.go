package core_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"regexp"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

var unscopedLevel = regexp.MustCompile(`^SET .*@@(\w+_isolation = '[A-Z-]+')`)

// asProxySQL imitates a proxy that takes the next transaction's isolation level for the session's.
func asProxySQL(ctx context.Context, e sqlhook.Event) error {
	level := unscopedLevel.FindStringSubmatch(e.Query)
	conn, canExec := e.Conn.(driver.ExecerContext)
	if e.Step != sqlhook.StatementDone || level == nil || !canExec {
		return nil
	}
	_, err := conn.ExecContext(ctx, "SET SESSION "+level[1], nil)
	return err
}

// asVitess imitates a proxy that refuses to reset a variable. ProxySQL accepts that, but then locks the connection to
// one hostgroup.
func asVitess(_ context.Context, e sqlhook.Event) error {
	if e.Step == sqlhook.Statement && strings.HasPrefix(e.Query, "SET ") && strings.Contains(e.Query, "= DEFAULT") {
		return &mysql.MySQLError{Number: 1235, Message: "unsupported: DEFAULT"}
	}
	return nil
}

func TestHandlerThatGoesOnAfterADeadlockCommitsNoHalfEventBehindAProxy(t *testing.T) {
	t.Parallel()
	for name, imitation := range map[string]sqlhook.Hook{"ProxySQL": asProxySQL, "Vitess": asVitess} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.MySQL)
			var p trap
			p.next.Store(&imitation)
			db := p.open(t, database)
			s := newService(t, database, db, deduplicator.Isolation(sql.LevelReadCommitted))
			deadlocks := newDeadlocker(t, s.admin)
			s.run(asMiddlewares, func(ctx context.Context) error {
				noError(t, statements(enter("debit"))(ctx))
				if s.calls.Load() == 1 {
					assert.True(t, sqldb.Deadlock(deadlocks.strike(ctx, lockSecondAccount)))
				}
				return statements(enter("credit"))(ctx)
			})
			s.send(1)
			s.wantFailed(0)
			s.wantEntries(1, "debit")
			s.wantEntries(1, "credit")
			require.Equal(t, sessionStates(t, s.admin), sessionStates(t, db))
		})
	}
}
