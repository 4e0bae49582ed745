package middleware_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	routermiddleware "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestMessageWithARunawayStatementIsHeld(t *testing.T) {
	t.Parallel()
	for _, timeout := range []string{"HandlerTimeout", "Timeout middleware"} {
		for mode, option := range map[string]middleware.Option{"single": nil, "groups": middleware.Groups(10)} {
			t.Run(timeout+"/"+mode, func(t *testing.T) {
				t.Parallel()
				testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
					r, broker := newRig(t, database), aheadtest.New(1)
					if timeout == "HandlerTimeout" {
						broker.Timeout = time.Second
					} else {
						r.router.AddMiddleware(routermiddleware.Timeout(time.Second))
					}
					holdsRunawayStatement(r, broker, option)
				})
			})
		}
	}
}

func holdsRunawayStatement(r *rig, broker *aheadtest.Broker, option middleware.Option) {
	r.exec("CREATE TABLE locked (n int)")
	r.exec("INSERT INTO locked VALUES (0)")
	const others = 20
	for i := range others {
		if i == others/2 {
			broker.Add(0, event("runaway"))
		}
		broker.Add(0, event(strconv.Itoa(i)))
	}
	job := must(r.db.BeginTx(r.Context(), nil))(r)
	must(job.ExecContext(r.Context(), "UPDATE locked SET n = 1"))(r)
	r.db.SetMaxOpenConns(2 * testdb.PoolSize)

	retry := middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1})
	r.router.AddPlugin(middleware.Deduplicate(r.store, byID, retry, option))
	r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		if msg.Metadata["event_id"] != "runaway" {
			return effect(msg)
		}
		// It has no context on purpose. A group on PostgreSQL would give up the wait by itself.
		if r.store.Database().Dialect == "postgresql" {
			if _, err := middleware.Tx(msg.Context()).Exec("SET LOCAL lock_timeout = 0"); err != nil {
				return err
			}
		}
		_, err := middleware.Tx(msg.Context()).Exec("UPDATE locked SET n = 2")
		return err
	})
	r.run(r.router)
	r.await(others, "SELECT COUNT(*) FROM effects")
	r.want(1, "SELECT COUNT(*) FROM held_messages WHERE message_key = 'runaway' AND reason = 'failed'")
	noError(r, job.Rollback())
	r.await(1, "SELECT COUNT(*) FROM locked WHERE n = 2")
}
