package recipes

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/propagation"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestEachEventOfAnOrderGetsItsOwnInvoice(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, protect protection) {
		s := newService(t, createReservations)
		protect(s, eventID)
		addBilling(s.router, s.subscriber, s.publisher)
		s.handle("invoices", reserve)
		s.run()
		s.deliver("orders", versioned("1"), versioned("1"), versioned("2"))
		s.await("1 2", selectReservations)
	})
}

func post(ctx context.Context, target string) *http.Request {
	return httptest.NewRequestWithContext(ctx, http.MethodPost, target, nil)
}

func TestEventIsPublishedOnlyIfItsTransactionCommits(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations, "CREATE TABLE orders (id text)")
	s.router.AddPlugin(middleware.Deduplicate(s.store(), eventID))
	outbox := addOutbox(s.router, s.store(), s.publisher)
	s.handle("orders", reserve)
	s.run()
	place := func(order string, then func(cancel func()) error) error {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		return inRequestTx(post(ctx, "/"), s.db, func(ctx context.Context) error {
			testdb.NoError(t, storeOrder(ctx, middleware.Tx(ctx), outbox, order))
			return then(cancel)
		})
	}
	if place("failed", func(func()) error { return errPlanned }) == nil {
		t.Error("a failed request has committed")
	}
	if place("abandoned", func(cancel func()) error { cancel(); return nil }) == nil {
		t.Error("a request has committed after its context ended")
	}
	for range 2 {
		testdb.NoError(t, place("7", func(func()) error { return nil }))
	}
	s.await("7 7", selectReservations)
	s.await("7 7", "SELECT string_agg(id, ' ') FROM orders")
}

var marshaler = cqrs.JSONMarshaler{GenerateName: cqrs.StructName}

// newBus returns a bus on an outbox. Each event's topic is the name of its type.
func (s *service) newBus(onPublish cqrs.OnEventSendFn) *cqrs.EventBus {
	s.Helper()
	outbox := deduplicator.NewOutbox(s.store(), s.publisher, deduplicator.OutboxName("bus"))
	s.router.AddPlugin(outbox.Plugin)
	return s.busOn(outbox.Publisher(), onPublish)
}

func (s *service) busOn(publisher message.Publisher, onPublish cqrs.OnEventSendFn) *cqrs.EventBus {
	s.Helper()
	return testdb.Must(cqrs.NewEventBusWithConfig(publisher, cqrs.EventBusConfig{
		GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) { return p.EventName, nil },
		Marshaler:            marshaler,
		OnPublish:            onPublish,
	}))(s)
}

func TestHTTPHandlersAndMessageHandlersShareABus(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, protect protection) {
		s := newService(t, createReservations)
		protect(s, deduplicator.FromUUID())
		bus := s.newBus(nil)
		s.handle("imports", failingOnce(func(msg *message.Message) error {
			if err := bus.Publish(context.Background(), orderPlaced{"lost"}); !errors.Is(err, deduplicator.ErrInvalidOption) {
				t.Errorf("a handler that has lost its context gets %v", err)
			}
			return bus.Publish(msg.Context(), orderPlaced{string(msg.Payload)})
		}))
		s.handle("orderPlaced", reserve)
		s.run()

		for range 2 {
			response := httptest.NewRecorder()
			placeOrderEndpoint(s.db, bus)(response, post(t.Context(), "/?order=7"))
			if response.Code != http.StatusOK {
				t.Fatalf("status %d", response.Code)
			}
		}
		imported := event("", "8")
		s.deliver("imports", imported, imported.Copy(), event("", "9"))
		s.await("7 7 8 9", "SELECT string_agg(item::json ->> 'Order', ' ' ORDER BY item) FROM reservations")
	})
}

func TestOutboxCarriesTheCallersTraceContext(t *testing.T) {
	t.Parallel()
	otel.SetTextMapPropagator(propagation.Baggage{}) // No other test reads it.
	s := newService(t, createReservations, "CREATE TABLE orders (id text)")
	publisher := testdb.Must(message.MessageTransformPublisherDecorator(func(msg *message.Message) {
		msg.Payload = []byte(baggage.FromContext(msg.Context()).String())
	})(s.publisher))(t)
	outbox := newTracingOutbox(s.store(), publisher)
	s.router.AddPlugin(outbox.Plugin, middleware.Deduplicate(s.store(), eventID))
	s.handle("orders", reserve)
	s.run()

	traced := baggage.ContextWithBaggage(t.Context(), testdb.Must(baggage.Parse("user=ada"))(t))
	testdb.NoError(t, inRequestTx(post(traced, "/"), s.db, func(ctx context.Context) error {
		return storeOrder(ctx, middleware.Tx(ctx), outbox, "7")
	}))
	s.await("user=ada", selectReservations)
}
