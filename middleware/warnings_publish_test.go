package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"sync/atomic"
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
func publishDirectly(ctx context.Context, topic string, fields ...string) error {
	output := event("output", fields...)
	output.SetContext(ctx)
	return txscope.NotePublish(topic, []*message.Message{output})
}

func TestPublishBeforeTheCommitIsReportedOnceForAHandler(t *testing.T) {
	t.Parallel()
	inBothModes(t, func(r *plainRig, protect func(deduplicator.KeyFunc)) {
		protect(byID)
		r.consume(func(msg *message.Message) error {
			noError(r, publishDirectly(msg.Context(), "sold-"+msg.Metadata["event_id"]))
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
					noError(r, publishDirectly(ctx, "sold"))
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
				noError(r, publishDirectly(set[len(set)-1].Context(), "sold"))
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
			middleware.AfterCommit(ctx, func() { noError(r, publishDirectly(ctx, "after the commit")) })
			noError(r, publishDirectly(context.Background(), "without the context"))
			noError(r, publishDirectly(ctx, "dead letters", envelope.PoisonedReason, "out of stock"))
			return effect(msg)
		})
		r.deliverAndWantAck(event("1"), event("2"))
		assert.Empty(r, r.log.Errors())
	})
	virtualPlain(t, "NoDatabaseEffects", func(r *plainRig) {
		r.consume(func(msg *message.Message) error {
			noError(r, publishDirectly(msg.Context(), "answers"))
			return middleware.Tx(msg.Context()).QueryRow("SELECT 1").Scan(new(int))
		}, r.deduplication(middleware.NoDatabaseEffects("stock")))
		r.deliverAndWantAck(event("1"))
		assert.Empty(r, r.log.Errors())
	})
}

// onJoinedHandler runs a handler that gets the handle of JoinDB, in both modes. Its events are delivered until they are acked.
func onJoinedHandler(
	t *testing.T, name string, handler func(msg *message.Message, write func() error) error, check func(r *failureRig),
) {
	t.Helper()
	inBothFailureModes(t, name, func(r *failureRig, protection chain) {
		joined := middleware.JoinDB(r.store.DB())
		defer func() { noError(r, joined.Close()) }()
		r.start(func(msg *message.Message) error {
			return handler(msg, func() error {
				_, err := joined.ExecContext(msg.Context(), "INSERT INTO effects VALUES ('sale', 1)")
				return err
			})
		}, protection)
		r.shard.Send(orderEvent{id: "1", order: "a"}.message(), orderEvent{id: "2", order: "a"}.message())
		time.Sleep(30 * time.Second)
		r.wantNothingSetAside()
		check(r)
	})
}

func TestPublishAfterAWriteIsRefusedAndTheMessageWaits(t *testing.T) {
	t.Parallel()
	for name, react := range map[string]func(error) error{
		"returned":  func(err error) error { return err },
		"ignored":   func(error) error { return nil },
		"permanent": func(error) error { return middleware.Permanent(errNotYet) },
		"panic":     func(err error) error { panic(err) },
	} {
		onJoinedHandler(t, name, func(msg *message.Message, write func() error) error {
			noError(t, write())
			err := publishDirectly(msg.Context(), "sold")
			wantErrorText(t, err, "publish through outbox.Publisher()")
			return react(err)
		}, func(r *failureRig) {
			r.want(0, "SELECT COUNT(*) FROM effects")
			wantEqual(r, 1, len(r.logLines("Check the set-up")))
		})
	}
}

func TestRefusedPublishDoesNotStopTheMessagesThatOnlyRead(t *testing.T) {
	t.Parallel()
	inBothFailureModes(t, "one write", func(r *failureRig, protection chain) {
		joined := middleware.JoinDB(r.store.DB())
		defer func() { noError(r, joined.Close()) }()
		var calls atomic.Int32
		r.start(func(msg *message.Message) error {
			if calls.Add(1) == 1 {
				_, err := joined.ExecContext(msg.Context(), "INSERT INTO effects VALUES ('sale', 1)")
				noError(r, err)
			}
			return publishDirectly(msg.Context(), "sold")
		}, protection)
		r.shard.Send(orderEvent{id: "1", order: "a"}.message(), orderEvent{id: "2", order: "a"}.message())
		time.Sleep(30 * time.Second)
		r.want(0, "SELECT COUNT(*) FROM effects")
		r.want(2, "SELECT COUNT(*) FROM processed_messages")
	})
}

func TestPublishBeforeAWriteCommitsOnceAndIsThenRefused(t *testing.T) {
	t.Parallel()
	onJoinedHandler(t, "publish first", func(msg *message.Message, write func() error) error {
		err := publishDirectly(msg.Context(), "sold")
		wantEqual(t, msg.Metadata["event_id"] == "2", err != nil)
		return errors.Join(err, write())
	}, func(r *failureRig) { r.want(1, "SELECT COUNT(*) FROM effects") })
}

func TestHandlerThatWritesMayPublishAsTheRefusalAdvises(t *testing.T) {
	t.Parallel()
	onJoinedHandler(t, "advice", func(msg *message.Message, write func() error) error {
		middleware.AfterCommit(msg.Context(), func() { noError(t, publishDirectly(msg.Context(), "after the commit")) })
		return errors.Join(write(), publishDirectly(context.Background(), "without the context"))
	}, func(r *failureRig) {
		r.want(2, "SELECT COUNT(*) FROM effects")
		assert.Empty(r, r.log.Errors())
	})
}
