package postgres_test

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	trmsqlx "github.com/avito-tech/go-transaction-manager/drivers/sqlx/v2"
	"github.com/avito-tech/go-transaction-manager/trm/v2"
	"github.com/avito-tech/go-transaction-manager/trm/v2/manager"
	"github.com/avito-tech/go-transaction-manager/trm/v2/settings"
	"github.com/jackc/pgx/v5"
	"github.com/jmoiron/sqlx"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers/postgres"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const repeatableRead = sql.LevelRepeatableRead

var (
	errPlanned = errors.New("planned")

	// With one attempt, a conflict that is taken for the handler's failure leaves the message held.
	oneAttempt = middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1, MaxAttempts: 1})
)

func eachLayer(t *testing.T, test func(t *testing.T, l layer, b bank)) {
	t.Helper()
	for name, l := range layers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, l, newBank(t))
		})
	}
}

// raceWithRequests delivers each message twice. Between the read and the write of its first attempt, a request
// deposits too.
func raceWithRequests(t *testing.T, s service, level sql.IsolationLevel, messages int) {
	t.Helper()
	var requestIsDue atomic.Bool
	deliver := consume(t, s.store, func(ctx context.Context) error {
		return s.deposit(ctx, script{level: level, afterRead: func() {
			if requestIsDue.Swap(false) {
				assert.NoError(t, s.deposit(t.Context(), script{level: repeatableRead}))
			}
		}})
	}, oneAttempt)
	for i := range messages {
		requestIsDue.Store(true)
		deliver(strconv.Itoa(i))
		require.False(t, requestIsDue.Load(), "no request has overlapped message %d", i)
		deliver(strconv.Itoa(i))
	}
}

func TestConcurrentUpdatesOfOneRowAreAllKept(t *testing.T) {
	t.Parallel()
	eachLayer(t, func(t *testing.T, l layer, b bank) {
		raceWithRequests(t, l.open(t, b, deduplicator.Isolation(repeatableRead)), repeatableRead, 10)
		require.Equal(t, 20, b.balance(t))
	})
}

// This is the loss that the recipes prevent, and shows that raceWithRequests provokes it.
func TestJoiningWithoutALevelLosesUpdates(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	raceWithRequests(t, openTRM(t, b), sql.LevelDefault, 10)
	require.Equal(t, 10, b.balance(t))
}

func TestWeakerStoreGivesAnErrorInsteadOfALoss(t *testing.T) {
	t.Parallel()
	eachLayer(t, func(t *testing.T, l layer, b bank) {
		s, results := l.open(t, b), make(chan error, 10)
		handleOneMessage(t, s.store, func(ctx context.Context) error {
			err := s.deposit(ctx, script{level: repeatableRead})
			results <- err
			return err
		})
		require.ErrorIs(t, wait.Receive(t, "the handler's result", results), middleware.ErrIsolation)
		require.Zero(t, b.balance(t))
		testdb.Want(t, b.pool, 1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'permanent'")
	})
}

func TestFailedAttemptUndoesTheRepositorysWrites(t *testing.T) {
	t.Parallel()
	eachLayer(t, func(t *testing.T, l layer, b bank) {
		s := l.open(t, b)
		handleOneMessage(t, s.store, func(ctx context.Context) error {
			assert.NoError(t, s.deposit(ctx, script{}))
			return errPlanned
		}, oneAttempt)
		require.ErrorIs(t, s.deposit(t.Context(), script{result: errPlanned}), errPlanned)
		require.Zero(t, b.balance(t))
	})
}

func TestDepositJoinsOnlyATransactionOfItsOwnPool(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	store := openPGX(t, b, deduplicator.Isolation(repeatableRead)).store
	handleOneMessage(t, store, func(ctx context.Context) error {
		assert.ErrorContains(t, postgres.Deposit(ctx, b.pool, 1, 100), "another pool")
		return postgres.Deposit(ctx, store.DB(), 1, 1)
	})
	require.NoError(t, postgres.Deposit(t.Context(), b.pool, 1, 10))

	conn := testdb.Must(pgx.Connect(t.Context(), b.DSN))(t)
	defer func() { assert.NoError(t, conn.Close(t.Context())) }()
	native := pgxstore.WithTx(t.Context(), testdb.Must(conn.Begin(t.Context()))(t))
	require.ErrorContains(t, postgres.Deposit(native, b.pool, 1, 100), "another pool")
	require.Equal(t, 11, b.balance(t))
}

func TestGORMNestsInTheTransactionOfItsHandle(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	for _, prepares := range []bool{false, true} {
		db := testdb.Must(gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: b.pool}), &gorm.Config{PrepareStmt: prepares}))(t)
		nest := func(ctx context.Context) error {
			assert.ErrorIs(t, postgres.InGORM(ctx, db, sql.LevelDefault, func(tx *gorm.DB) error {
				assert.NoError(t, postgres.InGORM(ctx, tx, sql.LevelDefault, func(tx *gorm.DB) error { return tx.Exec(increment).Error }))
				return errPlanned
			}), errPlanned)
			return nil
		}
		require.NoError(t, nest(t.Context()))
		consume(t, openStore(t, b.pool), nest)(strconv.FormatBool(prepares))
		require.Zero(t, b.balance(t))
	}
}

func TestGORMRepositoryWithoutATransactionJoinsTheMessages(t *testing.T) {
	t.Parallel()
	for _, prepares := range []bool{false, true} {
		b := newBank(t)
		db := testdb.Must(gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: b.pool}), &gorm.Config{PrepareStmt: prepares}))(t)
		deposit := func(ctx context.Context) error {
			return script{}.run(ctx,
				func(a *account) error { return postgres.JoinGORM(ctx, db).First(a).Error },
				func(a *account) error { return postgres.JoinGORM(ctx, db).Save(a).Error })
		}
		var hasFailed atomic.Bool
		handleOneMessage(t, openStore(t, b.pool), func(ctx context.Context) error {
			assert.NoError(t, errors.Join(deposit(ctx), deposit(ctx)))
			if middleware.Attempt(ctx) == 1 {
				hasFailed.Store(true)
				return errPlanned
			}
			return nil
		})
		require.True(t, hasFailed.Load(), "no attempt has failed")
		require.Equal(t, 2, b.balance(t), "only the second attempt's deposits commit")

		require.NoError(t, deposit(t.Context()))
		require.Equal(t, 3, b.balance(t), "outside a handler, the repository uses the pool")
	}
}

func TestTransactionManagerKeepsItsPropagationRules(t *testing.T) {
	t.Parallel()
	type deposit = func(context.Context) error
	with := func(p trm.Propagation) trm.Settings { return settingsAt(sql.LevelDefault, settings.WithPropagation(p)) }
	failing := func(d deposit) deposit {
		return func(ctx context.Context) error { return errors.Join(d(ctx), errPlanned) }
	}
	for name, c := range map[string]struct {
		handle func(ctx context.Context, m *manager.Manager, d deposit) error
		want   int
	}{
		"a write outside of Do is rolled back with the message": {
			func(ctx context.Context, _ *manager.Manager, d deposit) error { return failing(d)(ctx) }, 0,
		},
		"a nested failure undoes only its own write": {
			func(ctx context.Context, m *manager.Manager, d deposit) error {
				return m.Do(ctx, func(ctx context.Context) error {
					err := d(ctx)
					_ = m.DoWithSettings(ctx, with(trm.PropagationNested), failing(d))
					return err
				})
			}, 1,
		},
		"a Do whose context ends undoes its write": {
			func(ctx context.Context, m *manager.Manager, d deposit) error {
				expiring, cancel := context.WithCancel(ctx)
				defer cancel()
				_ = m.Do(expiring, func(ctx context.Context) error {
					defer cancel()
					return d(ctx)
				})
				return d(ctx)
			}, 1,
		},
		"an inner RequiresNew commits by itself": {
			func(ctx context.Context, m *manager.Manager, d deposit) error {
				return m.Do(ctx, failing(func(ctx context.Context) error {
					return m.DoWithSettings(ctx, with(trm.PropagationRequiresNew), d)
				}))
			}, 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBank(t)
			db := sqlx.NewDb(b.Open(t), "pgx")
			getter, transactions := postgres.JoiningGetter(db), manager.Must(postgres.JoiningFactory(db))
			handleOneMessage(t, openStore(t, db.DB), func(ctx context.Context) error {
				return c.handle(ctx, transactions, func(ctx context.Context) error {
					err := runSQLX(ctx, script{}, getter.DefaultTrOrDB(ctx, db))
					assert.NoError(t, err)
					return err
				})
			}, oneAttempt)
			require.Equal(t, c.want, b.balance(t))
		})
	}
}

func TestTransactionManagerThatDoesNotJoinIsReported(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	db := sqlx.NewDb(b.Open(t), "pgx")
	store := openStore(t, db.DB)
	getter, transactions := postgres.JoiningGetter(db), manager.Must(trmsqlx.NewDefaultFactory(db))
	handleOneMessage(t, store, func(ctx context.Context) error {
		err := transactions.Do(ctx, func(ctx context.Context) error {
			return runSQLX(ctx, script{}, getter.DefaultTrOrDB(ctx, db))
		})
		if middleware.Attempt(ctx) == 1 {
			return errors.Join(err, errPlanned)
		}
		return err
	})
	require.Equal(t, 2, b.balance(t), "the manager commits on each attempt")

	isWarning := func(f operate.Finding) bool { return strings.Contains(f.Says, "has not used its transaction") }
	require.Eventually(t, func() bool {
		return slices.ContainsFunc(operate.Findings(t.Context(), store), isWarning)
	}, 20*time.Second, 100*time.Millisecond, "the doctor does not warn")
}
