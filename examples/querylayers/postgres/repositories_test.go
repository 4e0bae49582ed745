package postgres_test

import (
	"context"
	"database/sql"
	"testing"

	trmsql "github.com/avito-tech/go-transaction-manager/drivers/sql/v2"
	"github.com/avito-tech/go-transaction-manager/trm/v2"
	"github.com/avito-tech/go-transaction-manager/trm/v2/manager"
	"github.com/avito-tech/go-transaction-manager/trm/v2/settings"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jmoiron/sqlx"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers/postgres"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// service is a store and a repository on one pool.
type service struct {
	store *deduplicator.Store

	// deposit reads the balance and writes it back increased by 1, which is safe only from repeatable read up.
	deposit func(ctx context.Context, s script) error
}

// script lets a test intervene in a deposit.
type script struct {
	level     sql.IsolationLevel // that the repository asks for
	afterRead func()
	result    error // of the repository's work, after it has written

	// afterWrite gets the context for nested steps, and replaces result.
	afterWrite func(context.Context) error
}

func (s script) run(ctx context.Context, read, write func(*account) error) error {
	a := &account{ID: 1}
	if err := read(a); err != nil {
		return err
	}
	if s.afterRead != nil {
		s.afterRead()
	}
	a.Balance++
	if err := write(a); err != nil {
		return err
	}
	if s.afterWrite != nil {
		return s.afterWrite(ctx)
	}
	return s.result
}

type layer struct {
	open       func(t *testing.T, b bank, opts ...deduplicator.Option) service
	takesTurns bool // Its steps may be started in parallel.
}

var layers = map[string]layer{
	"database/sql":           {open: openSQL},
	"go-transaction-manager": {open: openTRM, takesTurns: true},
	"sqlx":                   {open: openSQLX},
	"bun on pgdriver":        {open: openBun, takesTurns: true},
	"gorm":                   {open: openGORM},
	"pgx":                    {open: openPGX},
}

const (
	selectAccount = "SELECT * FROM accounts WHERE id = $1"
	updateAccount = "UPDATE accounts SET balance = $1 WHERE id = $2"
	namedUpdate   = "UPDATE accounts SET balance = :balance WHERE id = :id"
)

func openStore(t *testing.T, pool *sql.DB, opts ...deduplicator.Option) *deduplicator.Store {
	t.Helper()
	return testdb.Must(deduplicator.Open(t.Context(), pool, opts...))(t)
}

func runSQLX(ctx context.Context, s script, tx sqlx.ExtContext) error {
	return s.run(ctx,
		func(a *account) error { return sqlx.GetContext(ctx, tx, a, selectAccount, a.ID) },
		func(a *account) error {
			_, err := sqlx.NamedExecContext(ctx, tx, namedUpdate, a)
			return err
		})
}

func settingsAt(level sql.IsolationLevel, opts ...settings.Opt) trm.Settings {
	return trmsql.MustSettings(settings.Must(opts...), trmsql.WithTxOptions(&sql.TxOptions{Isolation: level}))
}

func openSQL(t *testing.T, b bank, opts ...deduplicator.Option) service {
	t.Helper()
	db := b.openDB(t)
	return service{openStore(t, db, opts...), func(ctx context.Context, s script) error {
		return postgres.InTx(ctx, db, s.level, func(tx *sql.Tx) error {
			return s.run(ctx,
				func(a *account) error { return tx.QueryRowContext(ctx, selectAccount, a.ID).Scan(&a.ID, &a.Balance) },
				func(a *account) error {
					_, err := tx.ExecContext(ctx, updateAccount, a.Balance, a.ID)
					return err
				})
		})
	}}
}

func openTRM(t *testing.T, b bank, opts ...deduplicator.Option) service {
	t.Helper()
	db := sqlx.NewDb(b.openDB(t), "pgx")
	getter := postgres.JoiningGetter(db)
	return service{openStore(t, db.DB, opts...), func(ctx context.Context, s script) error {
		transactions := manager.Must(postgres.JoiningFactory(db), manager.WithSettings(settingsAt(s.level)))
		return transactions.Do(ctx, func(ctx context.Context) error { return runSQLX(ctx, s, getter.DefaultTrOrDB(ctx, db)) })
	}}
}

func openSQLX(t *testing.T, b bank, opts ...deduplicator.Option) service {
	t.Helper()
	db := sqlx.NewDb(b.openDB(t), "pgx")
	return service{openStore(t, db.DB, opts...), func(ctx context.Context, s script) error {
		return postgres.InSQLX(ctx, db, s.level, func(tx *sqlx.Tx) error { return runSQLX(ctx, s, tx) })
	}}
}

func openBun(t *testing.T, b bank, opts ...deduplicator.Option) service {
	t.Helper()
	db := postgres.NewBun(openPGDriver(t, b.Database))
	return service{openStore(t, db.DB, opts...), func(ctx context.Context, s script) error {
		return postgres.InBun(ctx, db, s.level, func(ctx context.Context) error {
			return s.run(ctx,
				func(a *account) error { return db.NewSelect().Model(a).WherePK().Scan(ctx) },
				func(a *account) error {
					_, err := db.NewUpdate().Model(a).WherePK().Exec(ctx)
					return err
				})
		})
	}}
}

func openGORM(t *testing.T, b bank, opts ...deduplicator.Option) service {
	t.Helper()
	pool := b.openDB(t)
	db := testdb.Must(gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: pool}), &gorm.Config{Logger: logger.Discard}))(t)
	return service{openStore(t, pool, opts...), func(ctx context.Context, s script) error {
		return postgres.InGORM(ctx, db, s.level, func(tx *gorm.DB) error {
			return s.run(ctx,
				func(a *account) error { return tx.First(a).Error },
				func(a *account) error { return tx.Save(a).Error })
		})
	}}
}

func openPGX(t *testing.T, b bank, opts ...deduplicator.Option) service {
	t.Helper()
	pool := testdb.Must(pgxpool.New(t.Context(), b.DSN))(t)
	t.Cleanup(pool.Close)
	levels := map[sql.IsolationLevel]pgx.TxIsoLevel{sql.LevelRepeatableRead: pgx.RepeatableRead}
	return service{testdb.Must(pgxstore.Open(t.Context(), pool, opts...))(t), func(ctx context.Context, s script) error {
		return postgres.InPGX(ctx, pool, levels[s.level], func(tx pgx.Tx) error {
			return s.run(ctx,
				func(a *account) error { return tx.QueryRow(ctx, selectAccount, a.ID).Scan(&a.ID, &a.Balance) },
				func(a *account) error {
					_, err := tx.Exec(ctx, updateAccount, a.Balance, a.ID)
					return err
				})
		})
	}}
}
