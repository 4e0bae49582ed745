package citus_test

import (
	"context"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// The store is on the coordinator here, so it could hold the message, and a single failed attempt would park it.
func TestMessageUsesNoAttemptWhileAWorkerIsDown(t *testing.T) {
	remote := newTenant(t, testdb.PGX)
	effects := app.New(t, remote.Database)
	service := app.New(t, newPlainSchema(t).Database)
	own, _ := remote.workers(t)

	failed := make(chan struct{})
	noteFailure := sync.OnceFunc(func() { close(failed) })
	broker := aheadtest.New(1)
	router := service.Router(t, service.Plugin(middleware.Retry(middleware.RetryPolicy{MaxAttempts: 1})))
	router.AddConsumerHandler("stock", "events", broker, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).Exec("INSERT INTO " + remote.Name + ".effects (entity, number) VALUES ('a', 1)")
		if err != nil {
			noteFailure()
		}
		return err
	})
	routers.Run(t, router)

	restart := remote.kill(t, own)
	broker.Add(0, app.Event("a", 1))
	wait.Receive(t, "the write to the killed worker to fail", failed)
	app.Await(t, "the message to wait or be held", func() bool {
		return strings.Contains(service.Log(), "Message waits") || strings.Contains(service.Log(), "Message is held")
	})
	restart()
	broker.AwaitAcks(t)
	testdb.Want(t, service.DB, 0, "SELECT COUNT(*) FROM held_messages")
	require.Equal(t, []int{1}, effects.Effects(t, "a"))
}

// The coordinator passes a failed commit of a worker on as a warning first.
func TestWorkerKilledBeforeTheCommitIsNoSuccess(t *testing.T) {
	s := newTenant(t, testdb.PGX)
	store := testdb.Must(deduplicator.Open(t.Context(), s.db))(t)
	own, _ := s.workers(t)
	claim := core.Claim{Handler: "stock", Key: "1"}
	var restart func()
	_, err := core.StoreOf(store).Process(t.Context(), claim, func(context.Context, *core.Tx) error {
		restart = s.kill(t, own)
		return nil
	})
	require.ErrorIs(t, err, deduplicator.ErrOutcomeUnknown)

	_, err = deduplicator.Open(t.Context(), s.db)
	require.ErrorIs(t, err, deduplicator.ErrUnavailable, "a service that starts during the outage")

	restart()
	app.Await(t, "the stale connections to be replaced", func() bool {
		isNew, err := core.StoreOf(store).Process(t.Context(), claim, nothing)
		require.True(t, isNew || err != nil, "the key was committed")
		return isNew
	})
}
