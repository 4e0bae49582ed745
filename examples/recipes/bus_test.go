package recipes

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type orderPlaced struct{ EventID, OrderID string }

// placed gives each event a new id, so that the receiver would notice one from a failed attempt.
func placed(id string) orderPlaced { return orderPlaced{EventID: watermill.NewUUID(), OrderID: id} }

const selectPlacedOrders = "SELECT string_agg(id, ' ' ORDER BY id) " +
	"FROM (SELECT item::json ->> 'OrderID' AS id FROM reservations) AS placed"

// newSharedBus also adds a handler that makes a reservation for each of the bus's events.
func (s *service) newSharedBus() *cqrs.EventBus {
	s.Helper()
	s.addHandler("orderPlaced", reserve)
	return s.busOn(s.outbox.SharedPublisher(), copyIDs)
}

func TestSharedBusPublishesARequestsEventWithOrWithoutATransaction(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(s *service) {
		s.exec(createReservations)
		s.protect()
		bus := s.newSharedBus()
		s.run()

		s.requestTwice(s.Context(), func(ctx context.Context) error { return bus.Publish(ctx, placed("committed")) })
		require.NoError(s, bus.Publish(s.Context(), placed("plain")))
		require.ErrorContains(s, bus.Publish(s.Context(), orderPlaced{OrderID: "7"}), "needs both an EventID and an OrderID")
		s.awaitReceived("orderPlaced", 2)
		s.awaitValue("committed plain", selectPlacedOrders)
	})
}

func TestSharedBusPublishesAHandlersEventOnlyWithItsCommit(t *testing.T) {
	t.Parallel()
	inEachModeAndOnEachBroker(t, func(s *service, protect protection) {
		s.exec(createReservations)
		protect(s, eventID)
		bus := s.newSharedBus()
		s.addHandler("imports", failingOnce(func(msg *message.Message) error {
			ctx := msg.Context()
			middleware.AfterCommit(ctx, func() {
				if err := bus.Publish(ctx, placed("too late")); !errors.Is(err, sql.ErrTxDone) {
					s.Errorf("publishing in a transaction that has ended returns %v", err)
				}
			})
			return bus.Publish(ctx, placed(string(msg.Payload)))
		}))
		s.run()

		s.deliver("imports", event("1", "8"), event("2", "9"))
		s.awaitReceived("orderPlaced", 2)
		s.awaitValue("8 9", selectPlacedOrders)
	})
}
