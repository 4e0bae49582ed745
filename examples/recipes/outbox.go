package recipes

import (
	"context"
	"database/sql"
	"net/http"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// addBilling adds a handler whose returned messages commit with its key.
func addBilling(router *message.Router, subscriber message.Subscriber, publisher message.Publisher) {
	router.AddHandler("billing", "orders", subscriber, "invoices", publisher,
		func(msg *message.Message) ([]*message.Message, error) {
			invoice := message.NewMessage(uuid.Must(uuid.NewV7()).String(), msg.Payload)
			invoice.Metadata.Set("event_id", invoice.UUID)
			invoice.Metadata.Set("order_id", msg.Metadata.Get("order_id")) // for the publisher's partition key
			return []*message.Message{invoice}, nil
		})
}

func addOutbox(router *message.Router, store *deduplicator.Store, publisher message.Publisher) *deduplicator.Outbox {
	outbox := deduplicator.NewOutbox(store, publisher)
	router.AddPlugin(outbox.Plugin) // in every instance; without a router, call outbox.Run
	return outbox
}

// storeOrder stores an order and its event in the caller's transaction.
func storeOrder(ctx context.Context, tx *sql.Tx, outbox *deduplicator.Outbox, order string) error {
	if _, err := tx.ExecContext(ctx, "INSERT INTO orders (id) VALUES ($1)", order); err != nil {
		return err
	}
	event := message.NewMessage(uuid.Must(uuid.NewV7()).String(), []byte(order))
	event.Metadata.Set("event_id", event.UUID)
	return outbox.Publish(ctx, tx, "orders", event) // the last statement before the commit
}

// inRequestTx runs work in a transaction that middleware.Tx and outbox.Publisher() find in its context.
func inRequestTx(r *http.Request, db *sql.DB, work func(context.Context) error) error {
	tx, err := db.BeginTx(r.Context(), nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	ctx := middleware.WithTx(r.Context(), tx)
	if err := work(ctx); err != nil {
		return err
	}
	return middleware.Commit(ctx) // also runs the AfterCommit functions
}

type orderPlaced struct{ Order string }

// placeOrderEndpoint is an HTTP handler that shares a bus on outbox.Publisher() with the message handlers.
func placeOrderEndpoint(db *sql.DB, bus *cqrs.EventBus) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		err := inRequestTx(r, db, func(ctx context.Context) error {
			return bus.Publish(ctx, orderPlaced{Order: r.FormValue("order")})
		})
		if err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
		}
	}
}

// newTracingOutbox carries the trace of Outbox.Publish to the publisher.
func newTracingOutbox(store *deduplicator.Store, publisher message.Publisher) *deduplicator.Outbox {
	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxContext(
		func(ctx context.Context, metadata message.Metadata) {
			otel.GetTextMapPropagator().Inject(ctx, propagation.MapCarrier(metadata))
		},
		func(ctx context.Context, metadata message.Metadata) context.Context {
			return otel.GetTextMapPropagator().Extract(ctx, propagation.MapCarrier(metadata))
		},
	))
	return outbox
}
