package tenants_test

import (
	"context"
	"database/sql"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// Publishers use the store's sql.DB. If that passed connections among them, none would return to the pgxpool.
func TestPublishersDoNotStarveRequests(t *testing.T) {
	t.Parallel()
	const publishers = 32
	s := newSite(t, technique{}, joinPool)
	var published atomic.Int64
	defer repeat(publishers, func(int) {
		assert.NoError(t, s.publish(t.Context()))
		published.Add(1)
	})()
	app.Await(t, "busy publishers", func() bool { return published.Load() > 4*publishers })

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for range 20 {
		_, err := s.db.query(ctx, "SELECT 'answer'")
		require.NoError(t, err, "the request got no connection during %d publishes", published.Load())
	}
}

// This is the security notice's remedy for pools that JoinPool cannot otherwise tell apart.
func TestJoinPoolRefusesAnotherTenantsPoolByItsApplicationName(t *testing.T) {
	t.Parallel()
	ctx, dsn := t.Context(), testdb.Create(t, testdb.PGX).DSN
	open := func(tenant string) *pgxstore.Pool {
		config := testdb.Must(pgxpool.ParseConfig(dsn + "&application_name=" + tenant))(t)
		config.BeforeConnect = func(_ context.Context, c *pgx.ConnConfig) error {
			c.RuntimeParams["app.tenant"] = tenant
			return nil
		}
		pool := testdb.Must(pgxpool.NewWithConfig(ctx, config))(t)
		t.Cleanup(pool.Close)
		return pgxstore.JoinPool(pool)
	}
	own, other := open("acme"), open("globex")
	require.NoError(t, pgx.BeginFunc(ctx, own, func(tx pgx.Tx) error {
		assert.ErrorContains(t, other.Ping(pgxstore.WithTx(ctx, tx)), "another pool")
		return own.Ping(pgxstore.WithTx(ctx, tx))
	}))
}

// earlyEnds end a handler's transaction while the handler still runs.
var earlyEnds = map[string]func(ctx context.Context, s *site) error{
	"cancellation": func(ctx context.Context, _ *site) error { return cancelAttempt(ctx) },
	"own rollback": func(ctx context.Context, _ *site) error { return middleware.Tx(ctx).Rollback() },
	"deadlock on JoinDB": func(ctx context.Context, s *site) error {
		db := middleware.JoinDB(s.store.DB())
		s.Cleanup(func() { _ = db.Close() })
		_, err := db.ExecContext(ctx, "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213")
		return err
	},
}

// Once the transaction has ended, the deferred reset fails. MySQL's rollback undoes neither USE nor SET.
func TestTransactionThatEndsEarlyLeavesNoTenantOnMySQL(t *testing.T) {
	t.Parallel()
	for name, end := range earlyEnds {
		for mode, setting := range map[string]string{"middlewares": "USE", "plugin": "@tenant"} {
			t.Run(name+"/"+mode, func(t *testing.T) {
				t.Parallel()
				s := newSite(t, technique{setting: setting}, mysqlTx)
				broker, router := aheadtest.New(1), s.newRouter(mode)
				var isRetry, hasEnded atomic.Bool
				router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
					// The retry does nothing, because its reset would hide the fault.
					if isRetry.Swap(true) {
						return nil
					}
					ctx, tx := msg.Context(), middleware.Tx(msg.Context())
					return s.asTenant(ctx, queryOn(tx), msg.Metadata.Get("tenant"), func() error {
						err := end(ctx, s)
						hasEnded.Store(true)
						assert.Eventually(t, func() bool {
							_, err := tx.Exec("DO 1")
							return err != nil
						}, time.Minute, time.Millisecond, "the transaction has not ended")
						return err
					})
				})
				stop := routers.Run(t, router)
				broker.Add(0, newEvent(s.tenants[1], "1", "1"))
				broker.AwaitAcks(t)
				stop()
				require.True(t, hasEnded.Load(), "no transaction has ended with a tenant set")
				s.expectNoTenantInPool()
			})
		}
	}
}

func TestRequestsDeadlockLeavesNoTenantOnMySQL(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		technique      technique
		beginsOnJoinDB bool
	}{
		"RunInTx on the pool, with USE":     {technique: technique{setting: "USE"}},
		"RunInTx on the pool, with @tenant": {technique: technique{setting: "@tenant"}},
		"another transaction, with a hook":  {technique: technique{setting: "@tenant", hook: "ResetSession"}, beginsOnJoinDB: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, test.technique, mysqlTx)
			db := s.store.DB()
			if test.beginsOnJoinDB {
				db = middleware.JoinDB(db)
			}
			err := middleware.RunInTx(t.Context(), db, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
				return s.asTenant(ctx, queryOn(tx), s.tenants[1], func() error { return earlyEnds["deadlock on JoinDB"](ctx, s) })
			})
			require.ErrorContains(t, err, "1213")
			s.expectNoTenantInPool()
		})
	}
}

// expectNoTenantInPool checks the session of every connection, and leaves none of them free.
func (s *site) expectNoTenantInPool() {
	s.Helper()
	// The transactions stay open until the test ends, so each gets another connection.
	for range poolSize {
		tx := testdb.Must(core.StoreOf(s.store).Database().BeginTx(s.Context(), nil))(s)
		require.NoError(s, s.check(s.Context(), queryOn(tx), "request", noTenant))
	}
	assert.Empty(s, s.wrong)
}
