package tenants_test

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/mysqlsession"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const poolSize = 4

// way is a kind of pool, and how repositories reach a message's transaction on it.
type way struct{ pool, through string }

func (w way) String() string { return w.pool + "+" + w.through }

var (
	joinPool = way{"Open", "JoinPool"}
	mysqlTx  = way{"MySQL", "RunInTx"}

	pgxpoolWays = []way{joinPool, {"Open", "TxFrom"}, {"Open", "JoinDB"}, {"OpenDBFromPool", "JoinDB"}}
	mysqlWays   = []way{mysqlTx, {"MySQL", "JoinDB"}}

	postgresWays = slices.Concat(pgxpoolWays, []way{
		{"OpenDB", "JoinDB"}, {"stdlib", "JoinDB"}, {"stdlib", "RunInTx"}, {"pq", "JoinDB"}, {"PgBouncer", "JoinPool"},
	})
)

// open returns a store and a repository that share a pool.
func (s *site) open(w way) (*deduplicator.Store, repository) {
	var pool *pgxpool.Pool
	var store *deduplicator.Store
	switch ctx := s.Context(); w.pool {
	case "Open":
		pool = s.openPgxpool(s.database)
		store = testdb.Must(pgxstore.Open(ctx, pool))(s)
	case "PgBouncer":
		pool = s.openPgxpool(behindPgBouncer(s.T, s.database))
		store = testdb.Must(pgxstore.Open(ctx, pool))(s)
	case "OpenDBFromPool":
		db := stdlib.OpenDBFromPool(s.openPgxpool(s.database))
		store = testdb.Must(deduplicator.Open(ctx, db, deduplicator.MaxTransactions(poolSize-2)))(s)
	default:
		db := s.openDB(w.pool)
		db.SetMaxOpenConns(poolSize)
		db.SetMaxIdleConns(poolSize)
		store = teststore.Open(s, db)
	}
	db := store.DB()
	s.Cleanup(func() { _ = db.Close() })

	switch w.through {
	case "JoinPool":
		return store, pgxRepository{db: pgxstore.JoinPool(pool)}
	case "TxFrom":
		return store, pgxRepository{db: pool, usesTxFrom: true}
	case "JoinDB":
		return store, sqlRepository{db: middleware.JoinDB(db)}
	default:
		return store, sqlRepository{db: db, usesTxFrom: true}
	}
}

// behindPgBouncer returns a database whose connections change their session between any two transactions.
func behindPgBouncer(t *testing.T, database *testdb.Database) *testdb.Database {
	return database.ThroughPgBouncer(t, "server_round_robin = 1", "server_login_retry = 1").
		With(t, "default_query_exec_mode", "exec")
}

func (s *site) openPgxpool(database *testdb.Database) *pgxpool.Pool {
	config := testdb.Must(pgxpool.ParseConfig(database.DSN))(s)
	config.MaxConns = poolSize
	set := func(ctx context.Context, conn *pgx.Conn) (bool, error) {
		_, err := conn.Exec(ctx, s.set(tenantOf(ctx), forSession))
		return err == nil, err
	}
	switch s.hook {
	case "PrepareConn":
		config.PrepareConn = set
	case "BeforeAcquire":
		//lint:ignore SA1019 Many services still use this hook.
		config.BeforeAcquire = func(ctx context.Context, conn *pgx.Conn) bool { //nolint:staticcheck // See above.
			isSet, _ := set(ctx, conn)
			return isSet
		}
	}
	pool := testdb.Must(pgxpool.NewWithConfig(s.Context(), config))(s)
	s.Cleanup(pool.Close)
	return pool
}

func (s *site) openDB(pool string) *sql.DB {
	switch dsn := s.database.DSN; {
	case pool == "OpenDB":
		return pgxstore.OpenDB(*must(pgx.ParseConfig(dsn)))
	case pool == "pq":
		return sql.OpenDB(must(pq.NewConnector(dsn)))
	case s.hook == "ResetSession":
		connector := must(mysql.MySQLDriver{}.OpenConnector(dsn))
		return sql.OpenDB(mysqlsession.ResettingConnector{Connector: connector, Reset: s.set(noTenant, forSession)})
	default:
		return s.database.Open(s)
	}
}

// queryFunc runs a statement, and returns its single value, or "" if it has none.
type queryFunc func(ctx context.Context, statement string) (string, error)

// repository is code that handlers and requests share.
type repository interface {
	query(ctx context.Context, statement string) (string, error)
	inTx(ctx context.Context, work func(queryFunc) error) error
}

type pgxDB interface {
	QueryRow(ctx context.Context, statement string, args ...any) pgx.Row
	Begin(ctx context.Context) (pgx.Tx, error)
}

type pgxRepository struct {
	db         pgxDB
	usesTxFrom bool
}

func (r pgxRepository) target(ctx context.Context) pgxDB {
	if r.usesTxFrom {
		if tx, ok := pgxstore.TxFrom(ctx); ok {
			return tx
		}
	}
	return r.db
}

func (r pgxRepository) query(ctx context.Context, statement string) (string, error) {
	return valueOf(r.target(ctx).QueryRow(ctx, statement))
}

func (r pgxRepository) inTx(ctx context.Context, work func(queryFunc) error) error {
	return pgx.BeginFunc(ctx, r.target(ctx), func(tx pgx.Tx) error { return work(pgxRepository{db: tx}.query) })
}

type sqlRepository struct {
	db         *sql.DB
	usesTxFrom bool
}

func (r sqlRepository) query(ctx context.Context, statement string) (string, error) {
	if r.usesTxFrom {
		if tx, ok := middleware.TxFrom(ctx); ok {
			return queryOn(tx)(ctx, statement)
		}
	}
	return valueOf(r.db.QueryRowContext(ctx, statement))
}

func (r sqlRepository) inTx(ctx context.Context, work func(queryFunc) error) error {
	if r.usesTxFrom {
		return middleware.RunInTx(ctx, r.db, sql.LevelDefault, func(_ context.Context, tx *sql.Tx) error {
			return work(queryOn(tx))
		})
	}
	tx, err := r.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	if err := work(queryOn(tx)); err != nil {
		_ = tx.Rollback()
		return err
	}
	return tx.Commit()
}

func queryOn(tx *sql.Tx) queryFunc {
	return func(ctx context.Context, statement string) (string, error) {
		return valueOf(tx.QueryRowContext(ctx, statement))
	}
}

func valueOf(row pgx.Row) (string, error) {
	var value sql.NullString
	if err := row.Scan(&value); err != nil && !errors.Is(err, sql.ErrNoRows) {
		return "", err
	}
	return value.String, nil
}
