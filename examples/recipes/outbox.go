package recipes

import (
	"context"
	"database/sql"
	"encoding/json"
	"net/http"
	"uuid"

	"github.com/ThreeDotsLabs/watermill/message"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// addBilling adds a handler whose returned messages commit with its key. The deduplication needs the option
// middleware.Outbox. Another handler reads "orders" too, so pass subscriber.ForGroup("billing") as ownGroup.
func addBilling(router *message.Router, ownGroup message.Subscriber, publisher message.Publisher) {
	router.AddHandler("billing", "orders", ownGroup, "invoices", publisher,
		func(msg *message.Message) ([]*message.Message, error) {
			invoice := message.NewMessage(uuid.NewV7().String(), msg.Payload)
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
func storeOrder(ctx context.Context, tx *sql.Tx, outbox *deduplicator.Outbox, id string) error {
	if _, err := tx.ExecContext(ctx, "INSERT INTO orders (id) VALUES ($1)", id); err != nil {
		return err
	}
	payload := must(json.Marshal(order{ID: id, Status: "placed"}))
	event := message.NewMessage(uuid.NewV7().String(), payload)
	event.Metadata = message.Metadata{"event_id": event.UUID, "order_id": id, "version": "1"}
	return outbox.Publish(ctx, tx, "orders", event) // the last statement before the commit
}

// inRequestTx runs work in a transaction that middleware.Tx and outbox.Publisher() find in its context.
func inRequestTx(r *http.Request, db *sql.DB, work func(context.Context) error) error {
	return middleware.RunInTx(r.Context(), db, sql.LevelDefault, func(ctx context.Context, _ *sql.Tx) error {
		return work(ctx)
	})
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
