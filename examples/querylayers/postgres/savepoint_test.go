package postgres_test

import (
	"context"
	"database/sql"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers/postgres"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// failingSteps each deposit, and then fail in their own way.
var failingSteps = map[string]func(context.Context, service) error{
	"an error": func(ctx context.Context, s service) error {
		return s.deposit(ctx, script{result: errPlanned})
	},
	"its context ends, and it returns that error": func(ctx context.Context, s service) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		return s.deposit(ctx, script{afterWrite: func(context.Context) error { cancel(); return ctx.Err() }})
	},
	"its context ends, and it returns nil": func(ctx context.Context, s service) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		return s.deposit(ctx, script{afterWrite: func(context.Context) error { cancel(); return nil }})
	},
	"a panic": func(ctx context.Context, s service) (err error) {
		defer func() { err, _ = recover().(error) }()
		return s.deposit(ctx, script{afterWrite: func(context.Context) error { panic(errPlanned) }})
	},
	"a nested step fails": func(ctx context.Context, s service) error {
		return s.deposit(ctx, script{afterWrite: func(ctx context.Context) error {
			return s.deposit(ctx, script{result: errPlanned})
		}})
	},
	"an error after a nested step has succeeded": func(ctx context.Context, s service) error {
		return s.deposit(ctx, script{afterWrite: func(ctx context.Context) error {
			if err := s.deposit(ctx, script{}); err != nil {
				return nil // The test notices that the step has not failed.
			}
			return errPlanned
		}})
	},
}

func TestFailedStepIsUndoneAlthoughTheHandlerIgnoresItsError(t *testing.T) {
	t.Parallel()
	eachLayer(t, func(t *testing.T, l layer, b bank) {
		s, steps := l.open(t, b), make(chan func(context.Context, service) error, 1)
		deliver := consume(t, s.store, func(ctx context.Context) error {
			assert.NoError(t, s.deposit(ctx, script{}))
			assert.Error(t, (<-steps)(ctx, s))
			return s.deposit(ctx, script{})
		}, oneAttempt)
		for name, step := range failingSteps {
			before := b.balance(t)
			steps <- step
			deliver(name)
			require.Empty(t, steps, "the handler has not run the step %q", name)
			assert.Equal(t, before+2, b.balance(t), name)
		}
	})
}

func TestStepThatHidesAFailedStatementIsUndone(t *testing.T) {
	t.Parallel()
	eachLayer(t, func(t *testing.T, l layer, b bank) {
		s := l.open(t, b)
		handleOneMessage(t, s.store, func(ctx context.Context) error {
			assert.Error(t, s.deposit(ctx, script{afterWrite: func(ctx context.Context) error {
				_, _ = middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO accounts VALUES (1, 0)")
				return nil
			}}))
			return s.deposit(ctx, script{})
		}, oneAttempt)

		// pgdriver closes its connection at the failed RELEASE, which fails the message.
		held := testdb.Count(t, b.pool, "SELECT COUNT(*) FROM held_messages")
		require.Equal(t, 1, b.balance(t)+held)
	})
}

func TestMessageFailsIfItsStepCannotBeUndone(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	db := b.Open(t)
	handleOneMessage(t, openStore(t, db), func(ctx context.Context) error {
		var unread *sql.Rows // Open rows keep the connection from running another statement.
		assert.Error(t, postgres.InTx(ctx, db, sql.LevelDefault, func(tx *sql.Tx) (err error) {
			if _, err := tx.ExecContext(ctx, increment); err != nil {
				return err
			}
			if unread, err = tx.QueryContext(ctx, "SELECT generate_series(1, 3)"); err != nil {
				return err
			}
			return errPlanned
		}))
		_ = unread.Close()
		return nil
	}, oneAttempt)
	require.Zero(t, b.balance(t))
	testdb.Want(t, b.pool, 1, "SELECT COUNT(*) FROM held_messages")
}

func TestStepInACallersOwnPGXTransactionIsUndoneWhenItsContextEnds(t *testing.T) {
	t.Parallel()
	b := newBank(t)
	pool := testdb.Must(pgxpool.New(t.Context(), b.DSN))(t)
	defer pool.Close()
	require.NoError(t, pgx.BeginFunc(t.Context(), pool, func(tx pgx.Tx) error {
		ctx, cancel := context.WithCancel(pgxstore.WithTx(t.Context(), tx))
		defer cancel()
		assert.Error(t, postgres.InPGX(ctx, pool, pgx.ReadCommitted, func(tx pgx.Tx) error {
			defer cancel()
			_, err := tx.Exec(ctx, increment)
			return err
		}))
		return nil
	}))
	require.Zero(t, b.balance(t))
}

func TestInPGXGetsNoWarningForAStepThatFailsOnItsOwn(t *testing.T) {
	t.Parallel()
	b, log := newBank(t), logs.NewRecorder()
	pool := testdb.Must(pgxpool.New(t.Context(), b.DSN))(t)
	t.Cleanup(pool.Close)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(log)
	router.AddPlugin(middleware.Deduplicate(testdb.Must(pgxstore.Open(t.Context(), pool))(t), deduplicator.FromUUID()))
	router.AddConsumerHandler("deposits", "deposits", broker, func(msg *message.Message) error {
		step := func(statement string) error {
			return postgres.InPGX(msg.Context(), pool, pgx.ReadCommitted, func(tx pgx.Tx) error {
				_, err := tx.Exec(msg.Context(), statement)
				return err
			})
		}
		assert.ErrorContains(t, step("INSERT INTO accounts VALUES (1, 0)"), "duplicate key")
		return step(increment)
	})
	stop := routers.Run(t, router)
	wait.Publish(t, broker, "deposits", message.NewMessage("1", nil), message.NewMessage("2", nil))
	stop()
	require.Equal(t, 2, b.balance(t))
	for _, entry := range log.Errors() {
		require.NotContains(t, fmt.Sprint(entry.Err), "the handler", entry.Msg)
	}
}

func TestFailedStepKeepsTheWritesOfAParallelOne(t *testing.T) {
	t.Parallel()
	for name, l := range layers {
		if !l.takesTurns {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBank(t)
			s := l.open(t, b)
			handleOneMessage(t, s.store, func(ctx context.Context) error {
				required := make(chan error, 1)
				assert.ErrorIs(t, s.deposit(ctx, script{afterWrite: func(context.Context) error {
					finished := make(chan struct{})
					go func() {
						defer close(finished)
						required <- s.deposit(ctx, script{})
					}()
					select { // The other step gets time to write inside this one's savepoint, if it can.
					case <-finished:
					case <-time.After(300 * time.Millisecond):
					}
					return errPlanned
				}}), errPlanned)
				return <-required
			}, oneAttempt)
			require.Equal(t, 1, b.balance(t))
		})
	}
}

// In a transaction group, a statement waits only 30 ms for a lock.
func TestOptionalStepIsNotSkippedForTheShortLockWaitOfAGroup(t *testing.T) {
	t.Parallel()
	eachLayer(t, func(t *testing.T, l layer, b bank) {
		s := l.open(t, b)
		blocker := testdb.Must(b.pool.BeginTx(t.Context(), nil))(t)
		unlock := sync.OnceFunc(func() { _ = blocker.Rollback() })
		defer unlock()
		testdb.Must(blocker.ExecContext(t.Context(), "SELECT 1 FROM accounts FOR UPDATE"))(t)

		counts := handleInAGroup(t, s.store, func(ctx context.Context) error {
			time.AfterFunc(500*time.Millisecond, unlock)
			_ = s.deposit(ctx, script{})
			return nil
		})
		require.Equal(t, counts.joined, b.balance(t))
		testdb.Want(t, b.pool, counts.sent, "SELECT COUNT(*) FROM processed_messages")
	})
}
