package recipes

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func openPostgreSQL(dsn string) (*sql.DB, error) {
	config, err := pgx.ParseConfig(dsn)
	if err != nil {
		return nil, err
	}
	db := pgxstore.OpenDB(*config)
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	return db, nil
}

// openJoined returns the handle for the service's repositories, and a store on the same pool.
func openJoined(ctx context.Context, pool *sql.DB) (*sql.DB, *deduplicator.Store, error) {
	pool.SetMaxOpenConns(20) // Set limits and lifetimes on the pool, never on db.
	db := middleware.JoinDB(pool)
	store, err := deduplicator.Open(ctx, db)
	return db, store, err
}

// addStorePerLevel runs the handler "stock" at repeatable read, and all others at read committed.
func addStorePerLevel(
	ctx context.Context, db *sql.DB, router *message.Router, publisher message.Publisher, subscriber message.Subscriber,
) error {
	store, err1 := deduplicator.Open(ctx, db, deduplicator.MaxTransactions(12))
	strict, err2 := deduplicator.Open(ctx, db, deduplicator.MaxTransactions(4),
		deduplicator.Isolation(sql.LevelRepeatableRead))
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	key := deduplicator.FromMetadata("event_id")
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(12), middleware.ExceptHandlers("stock"))),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(4), middleware.Handlers("stock"))),
		must(middleware.NewDeduplication(store, key, middleware.ExceptHandlers("stock"))),
		must(middleware.NewDeduplication(strict, key, middleware.Handlers("stock"))), // Its NewStaleRejection needs strict too.
	)
	return nil
}

func openWithRetention(ctx context.Context, db *sql.DB) (*deduplicator.Store, error) {
	key := deduplicator.FromMetadata("event_id") // a UUID of version 7, which contains a time
	store, err := deduplicator.Open(ctx, db, deduplicator.Retention(30*24*time.Hour, deduplicator.TimeFromUUIDv7(key)))
	return store, err
}

func openWithPartitions(ctx context.Context, db *sql.DB) (*deduplicator.Store, error) {
	key := deduplicator.FromMetadata("event_id")
	store, err := deduplicator.Open(ctx, db,
		deduplicator.Retention(30*24*time.Hour, deduplicator.TimeFromUUIDv7(key)), deduplicator.Partitions())
	return store, err
}
