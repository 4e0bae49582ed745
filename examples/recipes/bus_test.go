package recipes

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const selectPlacedOrders = "SELECT string_agg(item::json ->> 'Order', ' ' ORDER BY number) FROM reservations"

// newSharedBus returns a bus on a sharedPublisher, and adds a handler that makes a reservation for each of its events.
func (s *service) newSharedBus() *cqrs.EventBus {
	s.Helper()
	outbox := deduplicator.NewOutbox(s.store(), s.publisher, deduplicator.OutboxName("bus"))
	s.router.AddPlugin(outbox.Plugin)
	s.handle("orderPlaced", reserve)
	return s.busOn(sharedPublisher{outbox: outbox, db: middleware.JoinDB(s.db)}, nil)
}

func TestSharedBusPublishesARequestsEventWithOrWithoutATransaction(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.router.AddPlugin(middleware.Deduplicate(s.store(), deduplicator.FromUUID()))
	bus := s.newSharedBus()
	s.run()
	placeInTx := func(order string, result error) error {
		return inRequestTx(post(t.Context(), "/"), s.db, func(ctx context.Context) error {
			return errors.Join(bus.Publish(ctx, orderPlaced{order}), result)
		})
	}

	if err := placeInTx("undone", errPlanned); !errors.Is(err, errPlanned) {
		t.Errorf("a failed request returns %v", err)
	}
	testdb.NoError(t, placeInTx("committed", nil))
	testdb.NoError(t, bus.Publish(t.Context(), orderPlaced{"plain"}))
	s.await("committed plain", selectPlacedOrders)
}

func TestSharedBusPublishesAHandlersEventOnlyWithItsCommit(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, protect protection) {
		s := newService(t, createReservations)
		protect(s, deduplicator.FromUUID())
		bus := s.newSharedBus()
		s.handle("imports", failingOnce(func(msg *message.Message) error {
			ctx := msg.Context()
			middleware.AfterCommit(ctx, func() {
				if err := bus.Publish(ctx, orderPlaced{"too late"}); !errors.Is(err, sql.ErrTxDone) {
					t.Errorf("publishing in a transaction that has ended returns %v", err)
				}
			})
			return bus.Publish(ctx, orderPlaced{string(msg.Payload)})
		}))
		s.run()

		imported := event("", "8")
		s.deliver("imports", imported, imported.Copy())
		s.deliver("imports", event("", "9"))
		s.await("8 9", selectPlacedOrders)
	})
}
