package main

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const takeApple = "UPDATE stock SET quantity = quantity - 1 WHERE product = 'apple' RETURNING quantity"

// writes each lower the total quantity by one, with another method of the DBTX.
var writes = map[string]func(context.Context, joiningPool) error{
	"Exec": func(ctx context.Context, db joiningPool) error {
		_, err := New(db).TakeStock(ctx, "apple")
		return err
	},
	"QueryRow": func(ctx context.Context, db joiningPool) error { return db.QueryRow(ctx, takeApple).Scan(new(int)) },
	"Query": func(ctx context.Context, db joiningPool) error {
		rows, _ := db.Query(ctx, takeApple) // The rows report the error.
		_, err := pgx.CollectOneRow(rows, pgx.RowTo[int])
		return err
	},
	"CopyFrom": func(ctx context.Context, db joiningPool) error {
		_, err := db.CopyFrom(ctx, pgx.Identifier{"stock"}, []string{"quantity"}, pgx.CopyFromRows([][]any{{-1}}))
		return err
	},
	"SendBatch": func(ctx context.Context, db joiningPool) error {
		var batch pgx.Batch
		batch.Queue(takeApple)
		return db.SendBatch(ctx, &batch).Close()
	},
}

func TestJoiningPoolWritesOncePerMessageAndAlsoOutsideHandlers(t *testing.T) {
	t.Parallel()
	for name, write := range writes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			observer := database.Open(t)
			testdb.Exec(t, observer, "CREATE TABLE stock (product text, quantity int); INSERT INTO stock VALUES ('apple', 10)")
			pool := testdb.Must(pgxpool.New(t.Context(), database.DSN))(t)
			t.Cleanup(pool.Close)
			store := testdb.Must(pgxstore.Open(t.Context(), pool, deduplicator.MinimalTables()))(t)

			broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
			router, calls := message.NewDefaultRouter(watermill.NopLogger{}), 0
			log := logs.NewRecorder()
			router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), middleware.Logger(log)))(t))
			router.AddConsumerHandler("stock", "sales", broker, func(msg *message.Message) error {
				assert.NoError(t, write(msg.Context(), joiningPool{pool}))
				if calls++; calls == 1 {
					return errors.New("the first attempt fails after its write")
				}
				return nil
			})
			routers.Run(t, router)

			for range 2 {
				wait.Publish(t, broker, "sales", message.NewMessage("1", nil))
			}
			require.Equal(t, 2, calls)
			for _, entry := range log.Errors() {
				require.NotEqual(t, "Check the set-up", entry.Msg, entry.Err)
			}
			testdb.Want(t, observer, 9, "SELECT SUM(quantity) FROM stock")

			require.NoError(t, write(t.Context(), joiningPool{pool}))
			testdb.Want(t, observer, 8, "SELECT SUM(quantity) FROM stock")
		})
	}
}
