package recipes

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// versioned returns the event of order 7 with this version or sequence number, which is also its id and payload.
func versioned(version string) *message.Message {
	return event(version, version, "order_id", "7", "version", version, "number", version)
}

func TestNumberedEventsApplyInOrder(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	addSequence(s.router, s.store(), eventID)
	s.handle("stock", reserve)
	s.run()
	s.deliver("stock", versioned("1"), versioned("3"), versioned("1"), versioned("2"))
	s.await("1 2 3", selectReservations)
}

func TestStaleEventIsDroppedUntilItsEntityIsForgotten(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	addStaleRejection(s.router, s.store(), eventID)
	s.handle("update_order", reserve)
	s.run()
	s.deliver("update_order", versioned("3"), versioned("2"), versioned("4"))
	testdb.NoError(t, forgetOrder(t.Context(), s.store(), "7"))
	s.deliver("update_order", versioned("4"), versioned("1"))
	s.await("3 4 1", selectReservations)
}

func TestVersionInTheServicesOwnTableRejectsStaleEvents(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, protect protection) {
		s := newService(t, createReservations, "CREATE TABLE orders AS SELECT '7' AS id, '' AS status, 0 AS version")
		protect(s, eventID)
		after := func(update func(ctx context.Context, version int64) error) message.NoPublishHandlerFunc {
			return func(msg *message.Message) error {
				if err := reserve(msg); err != nil {
					return err
				}
				return update(msg.Context(), testdb.Must(ordering.ParseVersion(string(msg.Payload)))(t))
			}
		}
		s.handle("status", after(func(ctx context.Context, v int64) error { return setStatus(ctx, "7", "paid", v) }))
		s.handle("group", after(func(ctx context.Context, v int64) error {
			return setStatusInEventGroup(ctx, "7", fmt.Sprint("shipped-", v), v)
		}))
		s.run()

		s.deliver("status", versioned("1"), versioned("3"), versioned("2"), versioned("4"))
		s.await("1 3 4", selectReservations)
		s.deliver("group", versioned("6"), versioned("5"), versioned("5")) // The other handlers' writes stay.
		s.await("1 3 4 6 5", selectReservations)
		s.await("shipped-6 6", "SELECT status || ' ' || version FROM orders")
	})
}

func TestEventOfOneTypeDoesNotMakeAnotherTypeStale(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	addStaleRejectionPerEventType(s.router, s.store(), s.publisher, s.subscriber)
	s.handle("stock", func(msg *message.Message) error {
		msg.Payload = []byte(msg.Metadata.Get("event_id"))
		return reserve(msg)
	})
	s.run()
	typed := func(name, version string) *message.Message {
		return event(name+version, `{"Order":"7","Version":`+version+"}", "name", name)
	}
	s.deliver("stock", typed("note", "4"), typed("status", "3"), typed("status", "2"))
	s.await("note4 status3", selectReservations)
}

func TestNumberedMessageAppliesOnceUnderANewKey(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	shop, numbered, err := addNumberedProducer(t.Context(), s.router, s.store(), s.publisher, s.subscriber)
	testdb.NoError(t, err)
	outbox := addOutbox(s.router, s.store(), numbered)
	s.handle("orders", reserve)
	s.run()

	first := event("1", "direct", "order_id", "7")
	testdb.NoError(t, numbered.Publish("orders", first))
	first.Metadata.Set("event_id", "another key")
	testdb.NoError(t, numbered.Publish("orders", first))

	request := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/", nil)
	testdb.NoError(t, inRequestTx(request, s.db, func(ctx context.Context) error {
		return storeNumbered(ctx, middleware.Tx(ctx), shop, outbox, event("2", "stored", ordering.PartitionKeyMetadata, "7"))
	}))
	s.await("direct stored", selectReservations)
}
