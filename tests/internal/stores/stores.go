// Package stores has the ways in which a service can reach PostgreSQL.
package stores

import (
	"context"
	"database/sql"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
)

// These stand beside the names of database/sql's drivers.
const (
	Pool   = "pgxstore" // pgxstore.Open
	OpenDB = "opendb"   // pgxstore.OpenDB
)

// Pipelines reports whether driver is one of package pgxstore.
func Pipelines(driver string) bool { return driver == Pool || driver == OpenDB }

// ForPooler adds to a DSN what its driver needs behind PgBouncer.
func ForPooler(driver, dsn string) string {
	if driver == "postgres" {
		return dsn + "&binary_parameters=yes"
	}
	return dsn + "&default_query_exec_mode=exec"
}

// OptionsFor returns what a service must choose on a driver's server, if that has its default settings.
func OptionsFor(driver string) []deduplicator.Option {
	if driver == "mysql" {
		return []deduplicator.Option{deduplicator.Isolation(sql.LevelReadCommitted)}
	}
	return nil
}

// Open opens a store on a new pool of the given size. Call closePool unless there is an error.
func Open(ctx context.Context, driver, dsn string, size int) (_ *deduplicator.Store, closePool func(), _ error) {
	if driver == Pool {
		return openOnPool(ctx, dsn, size)
	}
	db, err := openDB(driver, dsn)
	if err != nil {
		return nil, nil, err
	}
	db.SetMaxOpenConns(size)
	db.SetMaxIdleConns(size)
	store, err := deduplicator.Open(ctx, db, OptionsFor(driver)...)
	if err != nil {
		return nil, nil, errors.Join(err, db.Close())
	}
	return store, func() { _ = db.Close() }, nil // Its server may be dead.
}

func openDB(driver, dsn string) (*sql.DB, error) {
	if driver != OpenDB {
		return sql.Open(driver, dsn)
	}
	config, err := pgx.ParseConfig(dsn)
	if err != nil {
		return nil, err
	}
	return pgxstore.OpenDB(*config), nil
}

func openOnPool(ctx context.Context, dsn string, size int) (*deduplicator.Store, func(), error) {
	config, err := pgxpool.ParseConfig(dsn)
	if err != nil {
		return nil, nil, err
	}
	config.MaxConns = int32(size) //nolint:gosec // Tests have small pools.
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, nil, err
	}
	store, err := pgxstore.Open(ctx, pool)
	if err != nil {
		pool.Close()
		return nil, nil, err
	}
	return store, pool.Close, nil
}
