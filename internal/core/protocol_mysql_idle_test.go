package core_test

import (
	"cmp"
	"context"
	"encoding/hex"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// dueContext always has a second left. Only its parent ends it, so a slow machine cannot make it end early.
type dueContext struct {
	context.Context //nolint:containedctx // It is the parent.
}

func (dueContext) Deadline() (time.Time, bool) { return time.Now().Add(time.Second), true }

func timedClaim(key string, timeout time.Duration) core.Claim {
	claim := claimOf(key)
	claim.Timeout = timeout
	return claim
}

// The claim reaches the server, and a gateway drops all that follows. The store never learns which session has the key.
func TestKeyOfAClaimWhoseResponseIsLostBecomesFreeOnMySQL(t *testing.T) {
	t.Parallel()
	const key = "the unanswered key"
	nothing := func(context.Context, *core.Tx) error { return nil }
	withDeadline := func(ctx context.Context, store *core.Store) error {
		_, err := store.Process(dueContext{ctx}, claimOf(key), nothing)
		return err
	}
	for name, c := range map[string]struct {
		process     func(context.Context, *core.Store) error
		isDuplicate bool
	}{
		"deadline":  {process: withDeadline},
		"duplicate": {process: withDeadline, isDuplicate: true},
		"HandlerTimeout": {process: func(ctx context.Context, store *core.Store) error {
			_, err := store.Process(ctx, timedClaim(key, time.Second), nothing)
			return err
		}},
		"group": {process: func(ctx context.Context, store *core.Store) error {
			claims := []core.Claim{timedClaim(key, time.Second), claimOf("other")}
			return store.ProcessGroup(ctx, claims, func(*core.Tx) (int, error) { return len(claims), nil })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.MySQL)
			ctx, giveUp := context.WithCancel(t.Context())
			defer giveUp()
			var network proxy
			silence := sync.OnceFunc(func() { network.forget(); giveUp() })
			network.before = func(request string) bool {
				// A group sends its keys in hexadecimal.
				if strings.Contains(request, key) || strings.Contains(request, hex.EncodeToString([]byte(key))) {
					silence()
				}
				return true
			}
			cutOff := core.StoreOf(open(t, network.inFrontOf(t, database).Open(t)))
			other := core.StoreOf(open(t, database.Open(t)))
			if c.isDuplicate {
				must(other.Process(t.Context(), claimOf(key), nothing))(t)
			}

			require.ErrorIs(t, c.process(ctx, cutOff), context.Canceled)

			var isNew bool
			wait.Until(t, "the redelivery's claim", func() bool {
				var err error
				isNew, err = other.Process(t.Context(), claimOf(key), nothing)
				return err == nil
			})
			require.Equal(t, !c.isDuplicate, isNew)
		})
	}
}

func TestIdleLimitOnMySQLOutlastsTheAttemptAndEndsWithItsTransaction(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		inDSN          string
		handlerTimeout time.Duration
		inTransaction  int // 0 stands for the session's own value
	}{
		"server's value":           {handlerTimeout: time.Minute, inTransaction: 63},
		"longer value in the DSN":  {inDSN: "600", handlerTimeout: time.Minute, inTransaction: 63},
		"shorter value in the DSN": {inDSN: "600", handlerTimeout: time.Hour},
		"attempt without a limit":  {},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const query = "SELECT @@wait_timeout"
			database := testdb.Create(t, testdb.MySQL)
			if c.inDSN != "" {
				database = database.With(t, "wait_timeout", c.inDSN)
			}
			db := database.Open(t)
			store, usual := core.StoreOf(open(t, db)), count(t, database.Open(t), query)
			db.SetMaxOpenConns(1)

			var seen int
			must(store.Process(t.Context(), timedClaim("a", c.handlerTimeout), func(ctx context.Context, tx *core.Tx) error {
				return tx.QueryRowContext(ctx, query).Scan(&seen)
			}))(t)

			require.Equal(t, cmp.Or(c.inTransaction, usual), seen)
			testdb.Want(t, db, usual, query)
		})
	}
}

// A plain middleware can detach the context from its delivery, and so give the handler more than the HandlerTimeout.
func TestOnlyThePluginLetsTheHandlerTimeoutEndASessionOnMySQL(t *testing.T) {
	t.Parallel()
	inEachMode(t, testdb.MySQL, func(t *testing.T, m mode, database *testdb.Database) {
		s := newService(t, database, database.Open(t))
		s.timeout = time.Hour
		var seconds atomic.Int64
		s.run(m, func(ctx context.Context) error {
			var seen int64
			err := middleware.Tx(ctx).QueryRowContext(ctx, "SELECT @@wait_timeout").Scan(&seen)
			seconds.Store(seen)
			return err
		})
		s.send(1)
		s.wantFailed(0)

		if m == asPlugin {
			// A handler with a detached context may still commit in the grace period.
			require.EqualValues(t, (s.broker.Timeout + txscope.DefaultGrace + 3*time.Second).Seconds(), seconds.Load())
			return
		}
		require.InDelta(t, s.timeout.Seconds(), seconds.Load(), patience.Seconds())
	})
}

func TestProxyThatRefusesOnlyTheIdleLimitKeepsTheOtherSettings(t *testing.T) {
	t.Parallel()
	db := testdb.Hook(t, testdb.Open(t, testdb.MySQL), func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && strings.Contains(e.Query, " wait_timeout =") {
			return &mysql.MySQLError{Number: 1193, Message: "Unknown system variable"}
		}
		return nil
	})
	claim := core.WithLockWait(timedClaim("a", time.Minute), new(core.LockWait))

	var settings string
	must(core.StoreOf(open(t, db)).Process(t.Context(), claim, func(ctx context.Context, tx *core.Tx) error {
		return tx.QueryRowContext(ctx, "SELECT CONCAT(@@autocommit + 0, ' ', @@innodb_lock_wait_timeout)").Scan(&settings)
	}))(t)

	require.Equal(t, "0 5", settings)
}
