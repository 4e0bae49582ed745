package accounting_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/sony/gobreaker"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// A message that fails twice survives five retries, unless an outage takes four of its attempts. The manual says so.
func TestOutageUsesUpRetriesAndRequeueingBringsTheMessageBack(t *testing.T) {
	t.Parallel()
	var network *proxy.Proxy
	db := testdb.Create(t, testdb.PGX).Through(t, func(upstream string) string {
		network = proxy.New(t, upstream)
		return network.Address
	}).Open(t)
	store := must(deduplicator.Open(t.Context(), db))(t)
	pubSub := gochannel.NewGoChannel(gochannel.Config{}, nil)
	poisoned := must(pubSub.Subscribe(t.Context(), "poison"))(t)

	unavailable, calls, succeeded := 0, 0, make(chan int, 1)
	endOutage := func(p watermillmw.RetryParams) bool {
		if errors.Is(p.Err, deduplicator.ErrUnavailable) {
			unavailable++
			network.Refuse(unavailable < 4)
		}
		return true
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(
		must(watermillmw.PoisonQueueWithFilter(pubSub, "poison", middleware.IsPoison))(t),
		watermillmw.Retry{MaxRetries: 5, ShouldRetry: endOutage}.Middleware,
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), middleware.Logger(watermill.NopLogger{})))(t))
	router.AddConsumerHandler("stock", "orders", pubSub, func(*message.Message) error {
		if calls++; calls%3 != 0 {
			return errors.New("flaky")
		}
		succeeded <- calls
		return nil
	})
	routers.Run(t, router)

	network.Refuse(true)
	require.NoError(t, pubSub.Publish("orders", message.NewMessage("in the outage", nil)))
	deadLetter := receive(t, poisoned)
	require.Contains(t, deadLetter.Metadata.Get(watermillmw.ReasonForPoisonedKey), "flaky")
	require.Equal(t, 2, calls)

	require.NoError(t, pubSub.Publish("orders", message.NewMessage(deadLetter.UUID, nil)))
	require.Equal(t, 3, receive(t, succeeded))
	require.NoError(t, pubSub.Publish("orders", message.NewMessage("after the outage", nil)))
	require.Equal(t, 6, receive(t, succeeded))
	testdb.Await(t, db, 2, "SELECT COUNT(*) FROM processed_messages")
}

func TestHandlersOwnOpenBreakerIsPoisonOnlyIfPermanent(t *testing.T) {
	t.Parallel()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.PGX)))(t)
	pubSub := gochannel.NewGoChannel(gochannel.Config{}, nil)
	poisoned := must(pubSub.Subscribe(t.Context(), "poison"))(t)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(
		must(watermillmw.PoisonQueueWithFilter(pubSub, "poison", middleware.IsPoison))(t),
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), middleware.Logger(watermill.NopLogger{})))(t))
	deliveries := 0
	router.AddConsumerHandler("stock", "orders", pubSub, func(*message.Message) error {
		deliveries++
		err := fmt.Errorf("delivery %d: %w", deliveries, gobreaker.ErrOpenState)
		if deliveries == 5 {
			return middleware.Permanent(err)
		}
		return err
	})
	routers.Run(t, router)

	require.NoError(t, pubSub.Publish("orders", message.NewMessage("1", nil)))
	require.Contains(t, receive(t, poisoned).Metadata.Get(watermillmw.ReasonForPoisonedKey), "delivery 5")
}
