package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"iter"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// The outcome must not depend on inlining. This file needs no other, so it is quick to build without optimizations:
//
//	go test -gcflags='all=-N -l' middleware/joindb_fallback_test.go

// bookings has an optional step whose context always ends, and a fallback.
type bookings struct {
	db     *sql.DB
	outbox message.Publisher
}

func (b bookings) bookOr(ctx context.Context, fallback func(context.Context) error) error {
	stepCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	tx, err := b.db.BeginTx(stepCtx, nil)
	if err != nil {
		return err
	}
	return errors.Join(b.bookAndExpire(tx, cancel), fallback(ctx))
}

func (b bookings) bookEach(ctx context.Context, seats iter.Seq[int]) (err error) {
	postpone := func() error { return b.postpone(ctx) }
	for range seats {
		stepCtx, cancel := context.WithCancel(ctx)
		tx, beginErr := b.db.BeginTx(stepCtx, nil)
		if beginErr != nil {
			cancel()
			return beginErr
		}
		err = errors.Join(err, b.bookAndExpire(tx, cancel), postpone())
	}
	return err
}

func (bookings) bookAndExpire(tx *sql.Tx, expire func()) error {
	_, err := tx.Exec("INSERT INTO bookings VALUES ('booked')")
	expire()
	_ = tx.Rollback()
	return err
}

func (b bookings) postpone(ctx context.Context) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO bookings VALUES ('postponed')")
	return errors.Join(err, b.outbox.Publish("postponed", message.NewMessageWithContext(ctx, "1", nil)))
}

var oneSeat = slices.Values([]int{1})

func TestJoinDBCommitsAFallbackOfAnyShapeAfterAStepHasExpired(t *testing.T) {
	t.Parallel()
	for shape, handle := range map[string]func(context.Context, bookings) error{
		"method": func(ctx context.Context, b bookings) error { return b.bookOr(ctx, b.postpone) },
		"function literal": func(ctx context.Context, b bookings) error {
			return b.bookOr(ctx, func(ctx context.Context) error { return b.postpone(ctx) })
		},
		"loop over an iterator": func(ctx context.Context, b bookings) error { return b.bookEach(ctx, oneSeat) },
	} {
		t.Run(shape, func(t *testing.T) {
			t.Parallel()
			db := middleware.JoinDB(testdb.Open(t, testdb.PGX))
			t.Cleanup(func() { _ = db.Close() })
			testdb.Exec(t, db, "CREATE TABLE bookings (state text)")
			store := testdb.Must(deduplicator.Open(t.Context(), db))(t)
			broker, result := gochannel.NewGoChannel(gochannel.Config{}, nil), make(chan error, 1)
			b := bookings{db, deduplicator.NewOutbox(store, broker).Publisher()}
			report := func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					_, err := next(msg)
					result <- err
					return nil, nil
				}
			}
			router := message.NewDefaultRouter(watermill.NopLogger{})
			router.AddMiddleware(report, testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID()))(t))
			router.AddConsumerHandler("book", "orders", broker, func(msg *message.Message) error { return handle(msg.Context(), b) })
			routers.Run(t, router)

			wait.Publish(t, broker, "orders", message.NewMessage("1", nil))
			require.NoError(t, wait.Receive(t, "the handler's result", result))
			testdb.Want(t, db, 0, "SELECT COUNT(*) FROM bookings WHERE state = 'booked'")
			testdb.Want(t, db, 1, "SELECT COUNT(*) FROM bookings WHERE state = 'postponed'")
			testdb.Want(t, db, 1, "SELECT COUNT(*) FROM output_messages")
		})
	}
}
