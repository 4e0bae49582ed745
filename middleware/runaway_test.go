package middleware_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestMessageWithARunawayStatementIsHeld(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		r := newRig(t, database)
		r.exec("CREATE TABLE locked (n int)")
		r.exec("INSERT INTO locked VALUES (0)")
		job := must(database.Open(t).BeginTx(t.Context(), nil))(t)
		must(job.ExecContext(t.Context(), "UPDATE locked SET n = 1"))(t)

		broker := aheadtest.New(1)
		broker.Timeout = time.Second
		broker.Add(0, event("runaway"), event("next"))
		retry := middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1})
		r.router.AddPlugin(middleware.Deduplicate(r.store, byID, retry))
		r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
			if msg.Metadata["event_id"] == "next" {
				return effect(msg)
			}
			_, err := middleware.Tx(msg.Context()).Exec("UPDATE locked SET n = 2") // It has no context on purpose.
			return err
		})
		r.run(r.router)
		r.await(1, "SELECT COUNT(*) FROM effects")
		r.want(1, "SELECT COUNT(*) FROM held_messages WHERE message_key = 'runaway' AND reason = 'failed'")
		noError(t, job.Rollback())
		r.await(1, "SELECT COUNT(*) FROM locked WHERE n = 2")
	})
}
