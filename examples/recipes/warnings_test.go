package recipes

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestRecipesOnJoinDBGetNoWarning(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.protect()
	bus := s.newSharedBus()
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
}

func TestSharedBusRefusesAHandlerThatPublishesWithoutItsContext(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.protect()
	bus := s.newSharedBus()
	var isCorrected atomic.Bool
	_, _, line, _ := runtime.Caller(0)
	forgetful := func() error { return bus.Publish(context.Background(), placed("stray")) }
	s.addHandler("imports", func(msg *message.Message) error {
		if !isCorrected.Load() {
			return forgetful()
		}
		return bus.Publish(msg.Context(), placed("7"))
	})
	s.run()

	s.publish("imports", event("1", noPayload))
	s.awaitWarning(fmt.Sprint("warnings_test.go:", line+1))
	isCorrected.Store(true)
	s.awaitAcks("imports")
	s.awaitValue("7", selectPlacedOrders)
}

func TestRigNoticesTheDeadLetterAndTheWarningOfAFaultyRecipe(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.addPlainMiddlewares(func(*message.Message) error { return reservations{s.db}.add(context.Background(), "lost") })
	s.run()

	withoutEntity := event("2", noPayload, "order_id", "")
	require.Error(t, s.publisher.Publish("orders", withoutEntity))
	withoutEntity.Metadata.Set(ordering.PartitionKeyMetadata, "7")
	s.deliver("orders", versioned("1"), withoutEntity)
	s.awaitValue("lost lost", selectReservations) // one for each attempt
	s.awaitPublished("orders.stock.poison", 2)    // one for each copy

	problems := strings.Join(s.unexpected(), "\n")
	require.Contains(t, problems, "1 dead letters, want 0")
	require.Contains(t, problems, "the handler has not used its transaction")
	s.awaitDeadLetters(1)
	s.awaitWarning("the handler has not used its transaction")
}
