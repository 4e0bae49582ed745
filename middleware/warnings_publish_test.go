package middleware_test

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const warningOfPublish = "before its transaction commits"

// publishDirectly does what this module's publishers do first. The suite tests/broker has the real ones.
func publishDirectly(ctx context.Context, topic string, fields ...string) {
	output := event("output", fields...)
	output.SetContext(ctx)
	txscope.NotePublish(topic, []*message.Message{output})
}

func TestPublishBeforeTheCommitIsReportedOnceForAHandler(t *testing.T) {
	t.Parallel()
	inBothModes(t, func(r *plainRig, protect func(deduplicator.KeyFunc)) {
		protect(byID)
		r.consume(func(msg *message.Message) error {
			publishDirectly(msg.Context(), "sold-"+msg.Metadata["event_id"])
			return effect(msg)
		})
		r.deliverAndWantAck(event("1"), event("2"))
		assert.Equal(r, 1, r.countWarnings(warningOfPublish))
		assert.Equal(r, 1, r.countWarnings(`"sold-1"`))
	})
}

func TestPublishBeforeTheCommitIsReportedOnlyIfTheHandlerWrites(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]int{
		"INSERT INTO names VALUES ('a')":                           1,
		"WITH n AS (SELECT 'a') INSERT INTO names SELECT * FROM n": 1,
		"SELECT name FROM names":                                   0,
		"WITH n AS (SELECT 'a') SELECT * FROM n":                   0,
	} {
		virtualJoined(t, query, func(r *joinRig) {
			noError(r, r.runAsHandler(func(ctx context.Context) error {
				return middleware.RunInTx(ctx, r.joined, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
					publishDirectly(ctx, "sold")
					_, err := tx.ExecContext(ctx, query)
					return err
				})
			}))
			assert.Equal(r, want, r.countWarnings(warningOfPublish))
		})
	}
}

func TestPublishOfASetBasedHandlerIsReported(t *testing.T) {
	t.Parallel()
	virtualPlain(t, "with the context of the last message", func(r *plainRig) {
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Groups(10), middleware.Logger(r.log)))
		broker := aheadtest.NewSingleShard()
		broker.Send(eventsOfOrders("a", 30)...)
		r.router.AddConsumerHandler("stock", "orders", broker, middleware.Batch(func(_ context.Context, set []*message.Message) error {
			if time.Sleep(time.Millisecond); len(set) > 1 {
				publishDirectly(set[len(set)-1].Context(), "sold")
			}
			return effect(set[0])
		}))
		r.run(r.router)
		broker.AwaitAcks(r)
		assert.Equal(r, 1, r.countWarnings(warningOfPublish))
	})
}

func TestPublishThatNeedsNoOutboxIsNotReported(t *testing.T) {
	t.Parallel()
	inBothModes(t, func(r *plainRig, protect func(deduplicator.KeyFunc)) {
		protect(byID)
		r.consume(func(msg *message.Message) error {
			ctx := msg.Context()
			middleware.AfterCommit(ctx, func() { publishDirectly(ctx, "after the commit") })
			publishDirectly(context.Background(), "without the context")
			publishDirectly(ctx, "dead letters", envelope.PoisonedReason, "out of stock")
			return effect(msg)
		})
		r.deliverAndWantAck(event("1"), event("2"))
		assert.Empty(r, r.log.Errors())
	})
	virtualPlain(t, "NoDatabaseEffects", func(r *plainRig) {
		r.consume(func(msg *message.Message) error {
			publishDirectly(msg.Context(), "answers")
			return middleware.Tx(msg.Context()).QueryRow("SELECT 1").Scan(new(int))
		}, r.deduplication(middleware.NoDatabaseEffects("stock")))
		r.deliverAndWantAck(event("1"))
		assert.Empty(r, r.log.Errors())
	})
}
