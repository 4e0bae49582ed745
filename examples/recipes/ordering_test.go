package recipes

import (
	"context"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// versioned returns the event of order 7 with this version or sequence number, which is also its id and payload.
func versioned(version string) *message.Message {
	return event(version, version, "order_id", "7", "version", version, "number", version)
}

func TestNumberedEventsApplyInOrder(t *testing.T) {
	t.Parallel()
	s := newSQLService(t, createReservations)
	addSequence(s.router, s.store(), eventID)
	s.addHandler("stock", failingOnce(reserve))
	s.run()
	s.deliver("stock", versioned("1"), versioned("3"), versioned("1"), versioned("2"))
	s.awaitValue("1 2 3", selectReservations)
}

func TestStaleEventIsDroppedUntilItsEntityIsForgotten(t *testing.T) {
	t.Parallel()
	s := newSQLService(t, createReservations)
	addStaleRejection(s.router, s.store(), eventID)
	s.addHandler("update_order", failingOnce(reserve))
	s.run()
	s.deliver("update_order", versioned("3"), versioned("2"), versioned("4"))
	testdb.NoError(t, deduplicator.ForgetEntity(t.Context(), s.store(), "update_order", "7"))
	s.deliver("update_order", versioned("4"), versioned("1"))
	s.awaitValue("3 4 1", selectReservations)
}

const addVersionColumn = "ALTER TABLE orders ADD version bigint NOT NULL DEFAULT -1"

func TestVersionInTheServicesOwnTableRejectsStaleEvents(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(s *service, protect protection) {
		s.exec(createReservations, createOrders, "INSERT INTO orders VALUES ('7')", addVersionColumn)
		protect(s, eventID)
		after := func(update func(ctx context.Context, version int64) error) message.NoPublishHandlerFunc {
			return func(msg *message.Message) error {
				if err := reserve(msg); err != nil {
					return err
				}
				return update(msg.Context(), testdb.Must(ordering.ParseVersion(string(msg.Payload)))(s))
			}
		}
		s.addHandler("status", after(func(ctx context.Context, v int64) error { return setStatus(ctx, "7", "paid", v) }))
		s.addHandler("group", after(func(ctx context.Context, v int64) error {
			return setStatusInEventGroup(ctx, "7", fmt.Sprint("shipped-", v), v)
		}))
		s.run()

		s.deliver("status", versioned("1"), versioned("3"), versioned("2"), versioned("4"))
		s.awaitValue("1 3 4", selectReservations)
		s.deliver("group", versioned("6"), versioned("5"), versioned("5")) // The other handlers' writes stay.
		s.awaitValue("1 3 4 6 5", selectReservations)
		s.awaitValue("shipped-6 6", "SELECT status || ' ' || version FROM orders")
	})
}

func TestStatusThatArrivesBeforeItsRowIsKept(t *testing.T) {
	t.Parallel()
	s := newService(t, createOrders, addVersionColumn)
	s.protect()
	for topic, set := range map[string]func(context.Context, string, string, int64) error{
		"status": setStatus, "group": setStatusInEventGroup,
	} {
		s.addHandler(topic, func(msg *message.Message) error {
			status := must(deduplicator.FromJSON("Status")(msg))
			return set(msg.Context(), must(orderID(msg)), status, must(producersVersion(msg)))
		})
	}
	s.run()
	s.deliver("status", statusEvent("7", "2", "paid"))
	s.deliver("group", statusEvent("8", "2", "paid"), statusEvent("7", "1", "placed"))
	s.deliver("status", statusEvent("8", "1", "placed"))
	s.awaitValue("7:paid 8:paid", selectStatuses)
}

func (s *service) addNumberedProducer(router *message.Router) (shop *producer.Producer, numbered message.Publisher) {
	store := s.store()
	s.setUp(func() { shop, numbered = addNumberedProducer(s.Context(), router, store, s.publisher, s.subscriber) })
	return shop, numbered
}

func TestNumberedMessageAppliesOnceUnderANewKey(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(s *service) {
		s.exec(createReservations)
		shop, numbered := s.addNumberedProducer(s.router)
		outbox := addOutbox(s.router, s.store(), numbered)
		s.addHandler("orders", reserve)
		s.run()

		first := event("1", "direct")
		require.NoError(s, numbered.Publish("orders", first))
		first.Metadata.Set("event_id", "another key")
		require.NoError(s, numbered.Publish("orders", first))

		s.requestTwice(s.Context(), func(ctx context.Context) error {
			return storeNumbered(ctx, middleware.Tx(ctx), shop, outbox, event(watermill.NewUUID(), "stored"))
		})
		s.awaitReceived("orders", 3)
		s.awaitValue("direct stored", selectReservations)
	})
}

func TestTwoInstancesOfAProducerDoNotFenceEachOther(t *testing.T) {
	s := newService(t, createOrders)
	_, earlier := s.addNumberedProducer(s.router)
	t.Setenv("INSTANCE", "second on this host")
	_, later := s.addNumberedProducer(message.NewDefaultRouter(s.log))
	s.addStatusHandler()
	s.run()

	require.NoError(t, later.Publish("orders", statusEvent("7", "1", "placed")))
	require.NoError(t, earlier.Publish("orders", statusEvent("7", "2", "paid")))
	s.awaitAcks("orders")
	s.awaitValue("7:paid", selectStatuses)
}
