package querylayers_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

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
