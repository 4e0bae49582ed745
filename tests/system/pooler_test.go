package system_test

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// A pooler in transaction mode gives each transaction another connection. What needs one of its
// own is refused.
func TestPgBouncer(t *testing.T) {
	t.Parallel()
	dsn := services.NewInstance(t, services.PgBouncer, services.NewInstance(t, services.Postgres)).Value()
	open := func(db *sql.DB) *sql.DB {
		t.Cleanup(func() { _ = db.Close() })
		db.SetMaxOpenConns(5)
		return db
	}
	for driver, mode := range map[string]string{"pgx": "&default_query_exec_mode=exec", "postgres": "&binary_parameters=yes"} {
		t.Run(driver, func(t *testing.T) { storetest.Test(t, open(check(sql.Open(driver, dsn+mode))(t))) })
	}
	refused := func(mode, setting, want string) {
		t.Helper()
		config := check(pgxpool.ParseConfig(dsn + mode))(t)
		config.MaxConns = 5
		config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
			_, err := conn.Exec(ctx, setting) // it stays there, for whoever gets the connection
			return err
		}
		pool := check(pgxpool.NewWithConfig(t.Context(), config))(t)
		t.Cleanup(pool.Close)
		db := open(stdlib.OpenDB(*config.ConnConfig, stdlib.OptionAfterConnect(config.AfterConnect)))
		for range 3 { // also after another process has left its statements there
			_, ofPool := pgxstore.Open(t.Context(), pool)
			_, err := deduplicator.Open(t.Context(), db)
			for _, err := range []error{ofPool, err} {
				if !errors.Is(err, deduplicator.ErrInvalidOption) || !strings.Contains(err.Error(), want) {
					t.Errorf("error %v, want %s named", err, want)
				}
			}
		}
	}
	refused("", "", "default_query_exec_mode=exec")
	refused("&default_query_exec_mode=exec", "SET search_path = shop, public",
		"ALTER ROLE or ALTER DATABASE instead; then run RECONNECT")
}
