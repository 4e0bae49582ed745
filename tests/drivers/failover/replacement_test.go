package failover_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/standby"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// hangingHandler hangs in each call. Its messages are poisoned after one failed attempt.
type hangingHandler struct {
	calls    chan func() // Each call sends the function that times it out.
	poisoned sink
}

func runHangingHandler(t *testing.T, store *deduplicator.Store, events message.Subscriber) *hangingHandler {
	h, router := &hangingHandler{calls: make(chan func(), 1)}, message.NewDefaultRouter(watermill.NopLogger{})
	oneAttempt, noLog := middleware.Retry(middleware.RetryPolicy{MaxAttempts: 1}), middleware.Logger(router.Logger())
	var timeOut func()
	manualTimeout := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			ctx, cancel := context.WithCancelCause(msg.Context())
			defer cancel(nil)
			began := time.Now()
			timeOut = func() {
				time.Sleep(2 * time.Since(began)) // The handler must have had most of the attempt's time.
				cancel(context.DeadlineExceeded)
			}
			msg.SetContext(ctx)
			return next(msg)
		}
	}
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, &h.poisoned, nil, "poison", oneAttempt, noLog))(t),
		manualTimeout,
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), noLog))(t),
	)
	router.AddConsumerHandler("stock", "orders", events, func(msg *message.Message) error {
		h.calls <- timeOut
		<-msg.Context().Done()
		return msg.Context().Err()
	})
	routers.Run(t, router)
	return h
}

func TestTimeoutDuringAPromotionUsesNoAttemptButALaterOneDoes(t *testing.T) {
	t.Parallel()
	pair, events := standby.New(t, standby.Synchronous), gochannel.NewGoChannel(gochannel.Config{}, nil)
	store := openStore(t, stores.OpenDB, pair.DSN)
	h := runHangingHandler(t, store, events)
	isCalled := func() bool {
		await(t, "a call or a dead letter", func() bool { return len(h.calls) > 0 || h.poisoned.has("hangs") })
		return len(h.calls) > 0
	}
	require.NoError(t, events.Publish("orders", message.NewMessage("hangs", nil)))
	require.True(t, isCalled())

	pair.Promote()
	await(t, "the new primary", func() bool { return !core.StoreOf(store).IsDown(t.Context()) })
	timeouts := 0
	for ; isCalled(); timeouts++ {
		require.Less(t, timeouts, 3, "only two timeouts may be doubted")
		timeOut := <-h.calls
		timeOut()
	}
	require.Greater(t, timeouts, 1, "the timeout during the promotion has poisoned the message")
}

func TestStoreNoticesOnlyARestartThatFollowsTheGivenTime(t *testing.T) {
	t.Parallel()
	ctx, server := t.Context(), services.NewInstance(t, services.Postgres)
	store := core.StoreOf(openStore(t, "pgx", server.Value()))
	awaitSameServerSince := func(store *core.Store, since time.Time) {
		t.Helper()
		await(t, "a response from the same server", func() bool { return !store.IsDownOrReplaced(ctx, since) })
	}
	beforeRestart := time.Now()
	awaitSameServerSince(store, beforeRestart)

	require.NoError(t, server.Restart(ctx))
	await(t, "the middlewares' periodic check", func() bool { _, err := store.HasHeld(ctx, "stock"); return err == nil })
	awaitSameServerSince(store, time.Now())
	require.True(t, store.IsDownOrReplaced(ctx, beforeRestart))

	// A user who may not read the server's start time can still open the store.
	testdb.Exec(t, standby.Open(t, "pgx", server.Value()), "REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time FROM PUBLIC;"+
		"CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app")
	restricted := core.StoreOf(openStore(t, "pgx", server.Value()+"&user=app"))
	require.False(t, must(restricted.HasHeld(ctx, "stock"))(t))
	awaitSameServerSince(restricted, beforeRestart)
}

func TestRoleThatMayNotReadTheStartTimeDropsDuplicates(t *testing.T) {
	t.Parallel()
	ctx, server := t.Context(), services.NewInstance(t, services.Postgres)
	trusted := core.StoreOf(openStore(t, "pgx", server.Value()))
	testdb.Exec(t, standby.Open(t, "pgx", server.Value()), "REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time FROM PUBLIC;"+
		"CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app")
	restricted := core.StoreOf(openStore(t, "pgx", server.Value()+"&user=app"))

	teststore.Works(t, core.Wrap[deduplicator.Store](restricted))
	claim := teststore.Claim("works")
	require.Equal(t, []bool{true}, must(restricted.Duplicates(ctx, []core.Claim{claim}))(t))

	// Without the server's id, a look-up could not tell a replica from the primary.
	require.False(t, restricted.IsDuplicate(ctx, claim))
	require.False(t, must(trusted.Process(ctx, claim, teststore.Nothing))(t))
	require.True(t, trusted.IsDuplicate(ctx, claim))
}
