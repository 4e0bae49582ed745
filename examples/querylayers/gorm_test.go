package querylayers_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestGORMMigratesWithPreparedStatements(t *testing.T) {
	t.Parallel()
	type supplier struct {
		ID      int64
		Country string
		Name    string `gorm:"size:80"`
	}
	db := middleware.JoinDB(openPGXStore(t))
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	testdb.Exec(t, db, "CREATE TABLE suppliers (id bigserial PRIMARY KEY, name varchar(2))")
	config := &gorm.Config{PrepareStmt: true, Logger: logger.Discard}
	orm := testdb.Must(gorm.Open(postgres.New(postgres.Config{Conn: db}), config))(t)
	require.NoError(t, orm.AutoMigrate(&supplier{}))
	require.NoError(t, orm.Create(&supplier{Country: "NZ", Name: "Orchard"}).Error)
}

// GORM reads all columns, so PostgreSQL refuses the query once on each connection after a column is added. Only one
// attempt is allowed, so any failure that counted would poison its event.
func TestColumnThatIsAddedUnderTrafficPoisonsNoEventOfGORM(t *testing.T) {
	t.Parallel()
	const connections, events = 8, 200
	for _, isPrepared := range []bool{false, true} {
		t.Run(fmt.Sprint("PrepareStmt=", isPrepared), func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			admin, pool := database.Open(t), database.Open(t)
			pool.SetMaxOpenConns(connections)
			pool.SetMaxIdleConns(connections)
			testdb.Exec(t, admin, "CREATE TABLE stocks (product text PRIMARY KEY, quantity bigint NOT NULL)")
			db := middleware.JoinDB(pool)
			t.Cleanup(func() { require.NoError(t, db.Close()) })
			config := &gorm.Config{PrepareStmt: isPrepared, Logger: logger.Discard}
			orm := testdb.Must(gorm.Open(postgres.New(postgres.Config{Conn: db}), config))(t)

			store, broker, deadLetters := testdb.Must(deduplicator.Open(t.Context(), db))(t), aheadtest.NewSingleShard(), &recorder{}
			router := message.NewDefaultRouter(watermill.NopLogger{})
			quiet, once := middleware.Logger(router.Logger()), middleware.Retry(middleware.RetryPolicy{MaxAttempts: 1})
			byUUID := func(msg *message.Message) (string, error) { return msg.UUID, nil }
			router.AddMiddleware(
				testdb.Must(middleware.NewFailureHandling(store, deadLetters, nil, "poison", once, quiet))(t),
				testdb.Must(middleware.NewPartitioning(byUUID, middleware.Concurrency(4), quiet))(t),
				testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(t))
			var calls atomic.Int64
			router.AddConsumerHandler("stock", "sales", broker, func(msg *message.Message) error {
				if calls.Add(1) == events/2 { // The migration waits for the running transactions, and the later ones for it.
					if _, err := admin.ExecContext(msg.Context(), "ALTER TABLE stocks ADD note text"); err != nil {
						return err
					}
				}
				orm := orm.WithContext(msg.Context())
				if err := orm.Find(new([]stock), "product = ?", msg.UUID).Error; err != nil {
					return err
				}
				return orm.Create(&stock{msg.UUID, 1}).Error
			})
			for i := range events {
				broker.Send(message.NewMessage(fmt.Sprint(i), nil))
			}
			routers.Run(t, router)
			broker.AwaitAcks(t)
			require.Empty(t, deadLetters.take())
			testdb.Want(t, admin, events, "SELECT COUNT(*) FROM stocks WHERE note IS NULL")
			require.Greater(t, int(calls.Load()), events, "no statement was outdated")
		})
	}
}

// restockOr calls fallback after a transaction whose context has ended.
func restockOr(ctx context.Context, orm *gorm.DB, fallback func() error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	err := orm.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
		defer cancel()
		return tx.Create(&stock{"undone", 1}).Error
	})
	if err != nil {
		return fallback()
	}
	return nil
}

func TestFallbackCommitsAfterAnExpiredTransactionOfGORM(t *testing.T) {
	t.Parallel()
	onGORM(t, func(t *testing.T, s *service, orm *gorm.DB) {
		s.deliverAndWantAttempts(t, func(ctx context.Context) error {
			return restockOr(ctx, orm, func() error {
				_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO stocks VALUES ('ordered', 1)")
				return err
			})
		})
		require.Equal(t, quantities{"ordered": 1}, s.committed(t))
	})
}
