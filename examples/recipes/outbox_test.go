package recipes

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/propagation"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestEachEventOfAnOrderGetsItsOwnInvoice(t *testing.T) {
	t.Parallel()
	inEachModeAndOnEachBroker(t, func(s *service, protect protection) {
		s.exec(createReservations)
		protect(s, eventID)
		addBilling(s.router, s.forGroup("billing"), s.publisher)
		s.addHandler("invoices", reserve)
		s.run()
		s.deliver("orders", versioned("1"), versioned("1"), versioned("2"))
		s.awaitReceived("invoices", 2)
		s.awaitValue("1 2", selectReservations)
	})
}

func post(ctx context.Context, target string) *http.Request {
	return httptest.NewRequestWithContext(ctx, http.MethodPost, target, nil)
}

// requestTwice runs work in a request that then fails, and again in one that commits.
func (s *service) requestTwice(ctx context.Context, work func(context.Context) error) {
	s.Helper()
	failing := func(ctx context.Context) error { return cmp.Or(work(ctx), errPlanned) }
	require.ErrorIs(s, inRequestTx(post(ctx, "/"), s.db, failing), errPlanned)
	require.NoError(s, inRequestTx(post(ctx, "/"), s.db, work))
}

func TestEventIsPublishedOnlyIfItsTransactionCommits(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(s *service) {
		s.exec(createOrders)
		s.protect()
		s.addStatusHandler()
		s.run()

		ctx, cancel := context.WithCancel(s.Context())
		defer cancel()
		require.Error(s, inRequestTx(post(ctx, "/"), s.db, func(ctx context.Context) error {
			require.NoError(s, storeOrder(ctx, middleware.Tx(ctx), s.outbox, "abandoned"))
			cancel()
			return nil
		}))
		for _, id := range []string{"7", "8"} {
			s.requestTwice(s.Context(), func(ctx context.Context) error { return storeOrder(ctx, middleware.Tx(ctx), s.outbox, id) })
		}
		s.awaitReceived("orders", 2)
		s.awaitValue("7:placed 8:placed", selectStatuses)
		testdb.Want(s, s.db, 2, "SELECT COUNT(*) FROM processed_messages")
	})
}

func TestRefusedCommitOfARequestLosesNoLaterWrite(t *testing.T) {
	t.Parallel()
	account := testdb.NewAccount(t, testdb.Create(t, testdb.MySQL))
	db := account.Open(t)
	db.SetMaxOpenConns(1) // The later write gets the request's connection, if that is still in the pool.
	testdb.Exec(t, db, "CREATE TABLE orders (id text)")
	require.Error(t, inRequestTx(post(t.Context(), "/"), db, func(ctx context.Context) error {
		testdb.Must(middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO orders VALUES ('refused')"))(t)
		account.UseUp(t, testdb.Queries)
		return nil
	}))
	account.Lift(t)

	testdb.Exec(t, db, "INSERT INTO orders VALUES ('later')")
	require.NoError(t, db.Close())
	testdb.Want(t, account.Admin, 1, "SELECT COUNT(*) FROM orders WHERE id = 'later'")
	testdb.Want(t, account.Admin, 0, "SELECT COUNT(*) FROM orders WHERE id = 'refused'")
}

var marshaler = cqrs.JSONMarshaler{GenerateName: cqrs.StructName}

// busOn returns a bus on which each event's topic is the name of its type.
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
	inEachMode(t, func(s *service, protect protection) {
		s.exec(createReservations)
		protect(s, eventID)
		bus := s.busOn(s.outbox.Publisher(), copyIDs)
		s.addHandler("imports", failingOnce(func(msg *message.Message) error {
			if err := bus.Publish(context.Background(), placed("lost")); !errors.Is(err, deduplicator.ErrInvalidOption) {
				s.Errorf("a handler that has lost its context gets %v", err)
			}
			return bus.Publish(msg.Context(), placed(string(msg.Payload)))
		}))
		s.addHandler("orderPlaced", reserve)
		s.run()

		s.requestTwice(s.Context(), func(ctx context.Context) error { return bus.Publish(ctx, placed("7")) })
		s.deliver("imports", event("1", "8"), event("2", "9"))
		s.awaitReceived("orderPlaced", 3)
		s.awaitValue("7 8 9", selectPlacedOrders)
	})
}

func TestOutboxCarriesTheCallersTraceContext(t *testing.T) {
	t.Parallel()
	otel.SetTextMapPropagator(propagation.Baggage{}) // No other test reads it.
	onEachBroker(t, func(s *service) {
		s.exec(createReservations, createOrders)
		publisher := testdb.Must(message.MessageTransformPublisherDecorator(func(msg *message.Message) {
			msg.Payload = []byte(baggage.FromContext(msg.Context()).String())
		})(s.publisher))(s)
		outbox := newTracingOutbox(s.store(), publisher)
		s.router.AddPlugin(outbox.Plugin)
		s.addPlainMiddlewares(reserve)
		s.run()

		traced := baggage.ContextWithBaggage(s.Context(), testdb.Must(baggage.Parse("user=ada"))(s))
		s.requestTwice(traced, func(ctx context.Context) error { return storeOrder(ctx, middleware.Tx(ctx), outbox, "7") })
		s.awaitReceived("orders", 1)
		s.awaitValue("user=ada", selectReservations)
	})
}
