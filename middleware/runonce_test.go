package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/rename"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// onceRig calls RunOnce under the name "top-up", on a database with the table top_ups.
type onceRig struct {
	*testing.T
	database *testdb.Database
	db       *sql.DB
	store    *deduplicator.Store
}

const insertTopUp = "INSERT INTO top_ups VALUES (5)"

func onOnceRig(t *testing.T, drivers []testdb.Driver, test func(r *onceRig)) {
	t.Parallel()
	testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
		r := &onceRig{T: t, database: database, db: database.Open(t)}
		testdb.Exec(t, r.db, "CREATE TABLE top_ups (cents integer NOT NULL)")
		r.open(r.db)
		test(r)
	})
}

func (r *onceRig) open(db *sql.DB, options ...deduplicator.Option) {
	r.store = teststore.Open(r, db, options...)
}

func (r *onceRig) run(ctx context.Context, key string, work func(context.Context) error) (bool, error) {
	return middleware.RunOnce(ctx, r.store, "top-up", key, []byte("5"), work)
}

// wantRan credits a top-up under a key, and checks the result.
func (r *onceRig) wantRan(want bool, key string) {
	r.Helper()
	ran, err := r.run(r.Context(), key, creditTopUp)
	require.NoError(r, err)
	require.Equal(r, want, ran)
}

func (r *onceRig) wantTopUps(want int) {
	r.Helper()
	testdb.Want(r, r.db, want, "SELECT COUNT(*) FROM top_ups")
}

func creditTopUp(ctx context.Context) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, insertTopUp)
	return err
}

func TestRunOnceRunsOnceForANameAndKey(t *testing.T) {
	onOnceRig(t, testdb.Servers, func(r *onceRig) {
		r.wantRan(true, "1")
		r.wantRan(false, "1")
		r.wantRan(true, "\x00\xff")
		for _, want := range []bool{true, false} {
			ran, err := middleware.RunOnce(r.Context(), r.store, "refund", "1", nil, creditTopUp)
			require.NoError(r, err)
			assert.Equal(r, want, ran)
		}
		for _, content := range [][]byte{[]byte("6"), nil} {
			_, err := middleware.RunOnce(r.Context(), r.store, "top-up", "1", content, creditTopUp)
			require.ErrorIs(r, err, deduplicator.ErrConflict)
		}
		r.wantTopUps(3)
	})
}

func TestRunOnceCommitsAllOfItsWorkOrLeavesItsKeyFree(t *testing.T) {
	errRefused := errors.New("refused")
	onOnceRig(t, testdb.Servers, func(r *onceRig) {
		joined, broker := middleware.JoinDB(r.db), gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
		r.Cleanup(func() { _, _ = joined.Close(), broker.Close() })
		outbox := deduplicator.NewOutbox(r.store, broker)
		hooks, effectKeys := 0, map[string]bool{}
		workThen := func(end func() error) func(context.Context) error {
			return func(ctx context.Context) error {
				middleware.AfterCommit(ctx, func() { hooks++ })
				effectKeys[ledger.KeyFor(ctx, "charge")] = true
				_, err := joined.ExecContext(ctx, insertTopUp)
				published := outbox.Publisher().Publish("top-ups", message.NewMessageWithContext(ctx, "credited", nil))
				require.NoError(r, errors.Join(err, published, creditTopUp(ctx)))
				return end()
			}
		}

		_, err := r.run(r.Context(), "1", workThen(func() error { return errRefused }))
		assert.Same(r, errRefused, err)
		assert.PanicsWithValue(r, "bug", func() { _, _ = r.run(r.Context(), "1", workThen(func() error { panic("bug") })) })
		for _, result := range []error{nil, sql.ErrTxDone} {
			request, cancel := context.WithCancel(r.Context())
			_, err = r.run(request, "1", workThen(func() error { cancel(); return result }))
			cancel()
			require.ErrorIs(r, err, context.Canceled)
		}
		r.wantTopUps(0)
		assert.Zero(r, hooks)

		for range 2 {
			_, err = r.run(r.Context(), "1", workThen(func() error { return nil }))
			require.NoError(r, err)
		}
		r.wantTopUps(2)
		assert.Equal(r, 1, hooks)
		assert.Len(r, effectKeys, 1)
		testdb.Want(r, r.db, 1, "SELECT COUNT(*) FROM output_messages")

		ctx, stop := context.WithCancel(r.Context())
		defer stop()
		outputs, relayed := testdb.Must(broker.Subscribe(ctx, "top-ups"))(r), make(chan error, 1)
		go func() { relayed <- outbox.Run(ctx) }()
		assert.Equal(r, "credited", wait.Receive(r, "the output", outputs).UUID)
		stop()
		assert.NoError(r, wait.Receive(r, "the end of the relay", relayed))
	})
}

func TestRunOnceFindsOutWhatBecameOfALostCommit(t *testing.T) {
	onOnceRig(t, testdb.Servers, func(r *onceRig) {
		var cutAt atomic.Pointer[sqlhook.Step]
		var staysDown, isDown atomic.Bool
		r.open(testdb.Hook(r, r.db, func(_ context.Context, e sqlhook.Event) error {
			if step := cutAt.Load(); step != nil && *step == e.Step {
				cutAt.Store(nil)
				isDown.Store(staysDown.Load())
				return sqlhook.ErrCut
			}
			if isDown.Load() {
				return sqlhook.ErrCut
			}
			return nil
		}))
		calls, hooks := 0, 0
		runAndCut := func(key string, step sqlhook.Step) (bool, error) {
			calls, hooks = 0, 0
			cutAt.Store(&step)
			return r.run(r.Context(), key, func(ctx context.Context) error {
				calls++
				middleware.AfterCommit(ctx, func() { hooks++ })
				return creditTopUp(ctx)
			})
		}

		assert.True(r, testdb.Must(runAndCut("1", sqlhook.Commit))(r))
		assert.Equal(r, []int{2, 1}, []int{calls, hooks})
		assert.False(r, testdb.Must(runAndCut("2", sqlhook.CommitDone))(r))
		assert.Equal(r, []int{1, 0}, []int{calls, hooks})

		staysDown.Store(true)
		_, err := runAndCut("3", sqlhook.CommitDone)
		require.ErrorIs(r, err, deduplicator.ErrOutcomeUnknown)
		require.ErrorIs(r, err, deduplicator.ErrUnavailable)
		_, err = r.run(r.Context(), "3", creditTopUp)
		require.ErrorIs(r, err, deduplicator.ErrUnavailable)
		isDown.Store(false)
		r.wantRan(false, "3")
		r.wantTopUps(3)
	})
}

func TestRunOnceGivesUpItsSlotBehindALongLock(t *testing.T) {
	onOnceRig(t, testdb.Remote, func(r *onceRig) {
		r.wantRan(true, "1")
		const lockRows = "UPDATE top_ups SET cents = 6"
		holder := testdb.Must(r.db.BeginTx(r.Context(), nil))(r)
		testdb.Must(holder.ExecContext(r.Context(), lockRows))(r)
		ctx, cancel := context.WithTimeout(r.Context(), 40*time.Second)
		defer cancel()
		_, err := r.run(ctx, "2", func(ctx context.Context) error {
			_, err := middleware.Tx(ctx).ExecContext(ctx, lockRows)
			return err
		})
		require.NoError(r, errors.Join(holder.Rollback(), ctx.Err()))
		require.ErrorIs(r, err, deduplicator.ErrUnavailable)
		r.wantRan(true, "2")
	})
}

func TestRunOnceRefusesInvalidArguments(t *testing.T) {
	onOnceRig(t, []testdb.Driver{testdb.SQLite}, func(r *onceRig) {
		wantInvalid := func(text string, store *deduplicator.Store, name string, work func(context.Context) error) {
			_, err := middleware.RunOnce(r.Context(), store, name, "1", nil, work)
			require.ErrorIs(r, err, deduplicator.ErrInvalidOption)
			require.ErrorContains(r, err, text)
		}
		wantInvalid("store is nil", nil, "top-up", creditTopUp)
		wantInvalid("name is empty", r.store, "", creditTopUp)
		wantInvalid("work is nil", r.store, "top-up", nil)
		_, err := r.run(r.Context(), "", creditTopUp)
		require.ErrorIs(r, err, deduplicator.ErrNoKey)
		r.wantTopUps(0)
	})
}

func TestRunOnceRefusesToLowerTheIsolationLevelUnasked(t *testing.T) {
	onOnceRig(t, []testdb.Driver{testdb.PGX}, func(r *onceRig) {
		strict := r.database.With(r, "default_transaction_isolation", "serializable").Open(r)
		r.open(strict)
		_, err := r.run(r.Context(), "1", creditTopUp)
		require.ErrorIs(r, err, deduplicator.ErrInvalidOption)
		r.open(strict, deduplicator.Isolation(sql.LevelSerializable))
		r.wantRan(true, "1")
	})
}

func TestRunOnceIsRefusedInsideATransactionButNotAfterIt(t *testing.T) {
	onOnceRig(t, []testdb.Driver{testdb.PGX}, func(r *onceRig) {
		pool := testdb.Must(pgxpool.New(r.Context(), r.database.DSN))(r)
		r.Cleanup(pool.Close)
		r.store = testdb.Must(pgxstore.Open(r.Context(), pool))(r)
		r.Cleanup(func() { _ = r.store.DB().Close() })
		wantRefusal := func(ctx context.Context) error {
			_, err := r.run(ctx, "inner", creditTopUp)
			require.ErrorIs(r, err, deduplicator.ErrInvalidOption)
			require.ErrorContains(r, err, "already has a transaction")
			return nil
		}
		require.NoError(r, middleware.RunInTx(r.Context(), r.db, sql.LevelDefault, func(ctx context.Context, _ *sql.Tx) error {
			return wantRefusal(ctx)
		}))
		require.NoError(r, pgx.BeginFunc(r.Context(), pool, func(tx pgx.Tx) error {
			return wantRefusal(pgxstore.WithTx(r.Context(), tx))
		}))
		_, err := r.run(r.Context(), "outer", func(ctx context.Context) error {
			middleware.AfterCommit(ctx, func() { assert.True(r, testdb.Must(r.run(ctx, "inner", creditTopUp))(r)) })
			_, _ = wantRefusal(ctx), wantRefusal(pgxstore.WithTx(ctx, nil))
			return pgx.BeginFunc(ctx, pgxstore.JoinPool(pool), func(tx pgx.Tx) error {
				_, err := tx.Exec(ctx, insertTopUp)
				return err
			})
		})
		require.NoError(r, err)
		r.wantTopUps(2)
	})
}

func TestRunOnceRefusesWorkThatEscapesItsTransaction(t *testing.T) {
	onOnceRig(t, testdb.Servers, func(r *onceRig) {
		joined := middleware.JoinDB(r.db)
		r.Cleanup(func() { _ = joined.Close() })
		_, err := r.run(r.Context(), "1", func(context.Context) error {
			_, _ = joined.Exec(insertTopUp)
			return nil
		})
		require.ErrorContains(r, err, "without its message's context")
		_, err = r.run(r.Context(), "1", func(ctx context.Context) error {
			return errors.Join(creditTopUp(ctx), middleware.Tx(ctx).Rollback())
		})
		require.ErrorContains(r, err, "leave Rollback out")
		r.wantRan(true, "1")
		r.wantTopUps(1)
	})
}

func TestKeysOfRunOnceAreDeletedOnlyOnRequest(t *testing.T) {
	onOnceRig(t, testdb.Servers, func(r *onceRig) {
		r.open(r.db, deduplicator.Retention(time.Hour))
		r.wantRan(true, "old")
		testdb.Exec(r, r.db, "UPDATE processed_messages SET processed_at = "+r.database.Driver.Dialect.FromNow(-3*time.Hour))
		r.wantRan(true, "recent")
		assert.Empty(r, core.StoreOf(r.store).Retention().PlainHandlers(), "DeleteOldKeys would delete the keys")
		r.wantRan(false, "old")

		assert.EqualValues(r, 1, testdb.Must(r.store.Clean(r.Context(), "top-up"))(r))
		r.wantRan(false, "recent")
		r.wantRan(true, "old")
	})
}

func TestRunOnceNeedsOnlyMinimalTables(t *testing.T) {
	onOnceRig(t, testdb.Servers, func(r *onceRig) {
		r.open(r.db, deduplicator.MinimalTables(), deduplicator.Prefix("few_"))
		require.Zero(r, r.store.SchemaStep())
		r.wantRan(true, "1")
		r.wantRan(false, "1")
	})
}

func TestRunOnceIsUnavailableDuringARenameOfItsName(t *testing.T) {
	onOnceRig(t, []testdb.Driver{testdb.SQLite}, func(r *onceRig) {
		db := core.StoreOf(r.store).Database()
		lock := testdb.Must(rename.Acquire(r.Context(), db, rename.Names{From: "credit", To: "top-up"}))(r)
		_, err := r.run(r.Context(), "1", creditTopUp)
		require.ErrorIs(r, err, deduplicator.ErrUnavailable)
		require.ErrorContains(r, err, "rename")
		require.NoError(r, lock.Cancel(r.Context(), db))
		r.wantRan(true, "1")
	})
}

func TestRunOnceSharesItsKeysWithAHandlerOfItsName(t *testing.T) {
	onOnceRig(t, []testdb.Driver{testdb.SQLite}, func(r *onceRig) {
		r.wantRan(true, "1")
		broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
		router := message.NewDefaultRouter(nil)
		router.AddMiddleware(testdb.Must(middleware.NewDeduplication(r.store, deduplicator.FromUUID()))(r))
		router.AddConsumerHandler("top-up", "top-ups", broker, func(msg *message.Message) error { return creditTopUp(msg.Context()) })
		defer routers.Run(r, router)()
		wait.Publish(r, broker, "top-ups", message.NewMessage("1", []byte("5")), message.NewMessage("2", []byte("5")))
		r.wantRan(false, "2")
		r.wantTopUps(2)
	})
}
