package citus_test

import (
	"context"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/lib/pq"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestStoreKeepsItsPromises(t *testing.T) {
	retention := deduplicator.Retention(2 * time.Hour)
	t.Run("pgx", func(t *testing.T) { storetest.Test(t, newTenant(t, testdb.PGX).db, retention) })
	t.Run("pq", func(t *testing.T) { storetest.Test(t, newTenant(t, testdb.PQ).db) })
	t.Run("pgxstore", func(t *testing.T) {
		dsn := newTenant(t, testdb.PGX).With(t, "pool_max_conns", "6").DSN
		pool := testdb.Must(pgxpool.New(t.Context(), dsn))(t)
		t.Cleanup(pool.Close)
		storetest.Test(t, testdb.Must(pgxstore.Open(t.Context(), pool))(t).DB())
	})
}

func TestPartitionsAreRefusedAndRetentionWorksWithout(t *testing.T) {
	s, retention := newTenant(t, testdb.PGX), deduplicator.Retention(time.Hour)
	_, err := deduplicator.Open(t.Context(), s.db, retention, deduplicator.Partitions())
	require.ErrorIs(t, err, deduplicator.ErrInvalidOption)
	require.ErrorContains(t, err, "Partitions")

	store := testdb.Must(deduplicator.Open(t.Context(), s.db, retention))(t)
	testdb.Exec(t, s.db, "INSERT INTO processed_messages VALUES (now() - interval '1 day', 'stock', 'old'), (now(), 'stock', 'new')")
	require.EqualValues(t, 1, testdb.Must(store.Clean(t.Context(), "stock"))(t))
	testdb.Want(t, s.db, 1, "SELECT COUNT(*) FROM processed_messages WHERE message_key = 'new'")
}

func nothing(context.Context, *core.Tx) error { return nil }

func TestGroupDoesNotWaitForALockOnTheWorker(t *testing.T) {
	s := newTenant(t, testdb.PGX)
	store := testdb.Must(deduplicator.Open(t.Context(), s.db))(t)
	testdb.Exec(t, s.db, "CREATE TABLE stock (id int PRIMARY KEY, quantity int); INSERT INTO stock VALUES (1, 5)")
	const take = "UPDATE stock SET quantity = quantity - 1 WHERE id = 1"
	other := testdb.Must(s.db.BeginTx(t.Context(), nil))(t)
	defer func() { _ = other.Rollback() }()
	testdb.Must(other.Exec(take))(t)

	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	claims := []core.Claim{{Handler: "stock", Key: "1"}, {Handler: "stock", Key: "2"}}
	err := core.StoreOf(store).ProcessGroup(ctx, claims, func(tx *core.Tx) (int, error) {
		_, err := tx.ExecContext(ctx, take)
		return 1, err
	})
	require.ErrorContains(t, err, "lock timeout")
	require.True(t, sqldb.Transient(err))
}

func TestDuplicateStopsWaitingAlthoughLockTimeoutStaysOnTheCoordinator(t *testing.T) {
	db := newTenant(t, testdb.PGX).With(t, "lock_timeout", "1s").Open(t)
	store := testdb.Must(deduplicator.Open(t.Context(), db))(t)
	claim := core.Claim{Handler: "stock", Key: "1"}
	_, err := core.StoreOf(store).Process(t.Context(), claim, func(context.Context, *core.Tx) error {
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		_, err := core.StoreOf(store).Process(ctx, claim, nothing)
		require.ErrorIs(t, err, deduplicator.ErrUnavailable)
		return ctx.Err()
	})
	require.NoError(t, err)
}

func TestStatementThatOutlastsItsMessageIsEndedOnTheWorker(t *testing.T) {
	s := newTenant(t, testdb.PGX)
	store := testdb.Must(deduplicator.Open(t.Context(), s.db))(t)
	testdb.Exec(t, s.db, "CREATE TABLE stock (id int); INSERT INTO stock VALUES (1)")
	claim := core.Claim{Handler: "stock", Key: "1"}
	ctx, expire := context.WithCancel(t.Context())
	defer expire()
	_, err := core.StoreOf(store).Process(ctx, claim, func(_ context.Context, tx *core.Tx) error {
		time.AfterFunc(time.Second, expire)
		_, err := tx.ExecContext(t.Context(), "SELECT pg_sleep(60) FROM stock")
		return err
	})
	require.Error(t, err)
	require.True(t, testdb.Must(core.StoreOf(store).Process(t.Context(), claim, nothing))(t))
}
