package recipes

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestRecipesOnJoinDBGetNoWarning(t *testing.T) {
	t.Parallel()
	withEachSharedPublisher(t, func(t *testing.T, shared sharing) {
		s := newService(t, createReservations)
		s.protect()
		bus := s.newSharedBus(shared)
		s.addHandler("stock", newHandler(s.db))
		s.addHandler("imports", func(msg *message.Message) error {
			request := make(chan error)
			go func() { request <- bus.Publish(t.Context(), placed("request")) }()
			return errors.Join(<-request, bus.Publish(msg.Context(), placed("import")))
		})
		s.run()

		s.deliver("stock", event("1", `{"OrderID": "stock"}`))
		s.deliver("imports", event("1", noPayload))
		s.awaitValue("import request request stock", selectPlacedOrders) // A request ran beside each attempt.
	})
}

func TestSharedBusReportsAHandlerThatPublishesWithoutItsContext(t *testing.T) {
	t.Parallel()
	withEachSharedPublisher(t, func(t *testing.T, shared sharing) {
		s := newService(t, createReservations)
		s.protect()
		bus := s.newSharedBus(shared)
		_, _, line, _ := runtime.Caller(0)
		forgetful := func(*message.Message) error { return bus.Publish(context.Background(), placed("7")) }
		s.addHandler("imports", forgetful)
		s.run()

		s.deliver("imports", event("1", noPayload))
		s.awaitValue("7 7", selectPlacedOrders) // Each attempt has published it.
		place := fmt.Sprint("warnings_test.go:", line+1)
		s.awaitWarning("the handler has not used its transaction")
		s.awaitWarning(place)
		require.Len(t, s.log.linesWith(place), 1)
	})
}

func TestRigNoticesTheDeadLetterAndTheWarningOfAFaultyRecipe(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	joined := middleware.JoinDB(s.db)
	s.addPlainMiddlewares(func(*message.Message) error { return reservations{joined}.add(context.Background(), "lost") })
	s.run()

	withoutEntity := event("2", noPayload, "order_id", "")
	require.Error(t, s.publisher.Publish("orders", withoutEntity))
	withoutEntity.Metadata.Set(ordering.PartitionKeyMetadata, "7")
	s.deliver("orders", versioned("1"), withoutEntity)
	s.awaitValue("lost lost", selectReservations) // one for each attempt
	s.awaitPublished("orders.stock.poison", 2)    // one for each copy

	problems := strings.Join(s.unexpected(), "\n")
	require.Contains(t, problems, "1 dead letters, want 0")
	require.Contains(t, problems, "the handler writes through")
	s.awaitDeadLetters(1)
	s.awaitWarning("the handler has not used its transaction")
	s.awaitWarning("the handler writes through")
}
