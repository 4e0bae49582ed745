package adoption_test

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// inTx joins the transaction of ctx, or else runs work in one of its own.
func inTx(ctx context.Context, db *sql.DB, work func(*sql.Tx) error) error {
	const level = sql.LevelRepeatableRead
	tx, err := middleware.JoinTx(ctx, level)
	if err == nil {
		return work(tx)
	}
	if !errors.Is(err, middleware.ErrNoTx) {
		return err
	}
	if tx, err = db.BeginTx(ctx, &sql.TxOptions{Isolation: level}); err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}

// increment reads a row and writes it back, which loses updates at read committed.
func increment(ctx context.Context, a *app.App, afterRead func()) error {
	return inTx(ctx, a.DB, func(tx *sql.Tx) error {
		var number int
		if err := tx.QueryRowContext(ctx, "SELECT number FROM effects").Scan(&number); err != nil {
			return err
		}
		afterRead()
		_, err := tx.ExecContext(ctx, "UPDATE effects SET number = $1", number+1)
		return err
	})
}

func TestRepositoryThatJoinsLosesNoUpdate(t *testing.T) {
	t.Parallel()
	for name, protect := range map[string]func(*testing.T, *message.Router, *deduplicator.Store, string){
		"plugin": func(_ *testing.T, router *message.Router, store *deduplicator.Store, handler string) {
			router.AddPlugin(middleware.Deduplicate(store, app.Key, middleware.Handlers(handler), middleware.AnyOrder()))
		},
		"plain middleware": func(t *testing.T, router *message.Router, store *deduplicator.Store, handler string) {
			t.Helper()
			router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, app.Key, middleware.Handlers(handler)))(t))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, weakQueue, strictQueue := app.New(t, testdb.Create(t, testdb.PGX)), make(queue), make(queue)
			testdb.Exec(t, a.DB, "INSERT INTO effects (entity, number) VALUES ('counter', 0)")
			strict := testdb.Must(deduplicator.Open(t.Context(), a.DB, deduplicator.Isolation(sql.LevelRepeatableRead)))(t)
			router := a.Router(t)
			protect(t, router, a.Store, "weak")
			protect(t, router, strict, "strict")

			// An HTTP request updates the row between the handler's first read and its write.
			request := sync.OnceFunc(func() { assert.NoError(t, increment(t.Context(), a, func() {})) })
			router.AddConsumerHandler("strict", "orders", strictQueue, func(msg *message.Message) error {
				return increment(msg.Context(), a, request)
			})
			refusals := make(chan error, 1)
			router.AddConsumerHandler("weak", "orders", weakQueue, func(msg *message.Message) error {
				refusals <- increment(msg.Context(), a, func() {})
				return nil
			})
			routers.Run(t, router)

			strictQueue.deliverNumbered(t, "order", 1)
			weakQueue.deliverNumbered(t, "order", 1)
			refusal := wait.Receive(t, "the weak handler's result", refusals)
			require.ErrorIs(t, refusal, middleware.ErrIsolation)
			require.ErrorContains(t, refusal, "deduplicator.Isolation")
			require.True(t, middleware.IsPermanent(refusal))
			require.Equal(t, []int{2}, a.Effects(t, "counter"))
		})
	}
}

func TestJoinTxChecksTheCallersOwnTransaction(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Servers, func(t *testing.T, database *testdb.Database) {
		db, dialect := database.Open(t), database.Driver.Dialect
		for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelSerializable} {
			if dialect == sqldb.SQLite && level != sql.LevelSerializable {
				continue
			}
			tx := testdb.Must(db.BeginTx(t.Context(), &sql.TxOptions{Isolation: level}))(t)
			_, asked := middleware.JoinTx(middleware.WithTx(t.Context(), tx), sql.LevelRepeatableRead)
			_, stated := middleware.JoinTx(middleware.WithTxAt(t.Context(), tx, level), sql.LevelRepeatableRead)
			require.NoError(t, tx.Commit(), "the check must leave the transaction usable")

			var want error
			if level == sql.LevelReadCommitted {
				want = middleware.ErrIsolation
			}
			require.ErrorIs(t, stated, want)
			if dialect == sqldb.MySQL {
				require.ErrorContains(t, asked, "WithTxAt")
				want = middleware.ErrIsolation
			}
			require.ErrorIs(t, asked, want)
		}
	})
}
