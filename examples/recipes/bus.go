package recipes

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// sharedPublisher is for a bus that handlers share with HTTP requests. It stores each message in the outbox: in the
// transaction of the message's context, or else in one of its own. Give the bus [copyIDs] too.
type sharedPublisher struct {
	outbox *deduplicator.Outbox
	db     *sql.DB // from middleware.JoinDB, which warns if a handler publishes without its context
}

func (p sharedPublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		if err := p.store(topic, msg); err != nil {
			return err
		}
	}
	return nil
}

func (p sharedPublisher) store(topic string, msg *message.Message) error {
	if _, ok := middleware.TxFrom(msg.Context()); ok {
		return p.outbox.Publisher().Publish(topic, msg)
	}
	return middleware.RunInTx(msg.Context(), p.db, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
		return p.outbox.Publish(ctx, tx, topic, msg)
	})
}

func (sharedPublisher) Close() error { return nil }

// copyIDs is the OnPublish of a bus whose JSON events have the fields EventID and OrderID. It copies them to the
// metadata, where the README's publisher and middlewares read them.
func copyIDs(params cqrs.OnEventSendParams) error {
	var event struct{ EventID, OrderID string }
	if err := json.Unmarshal(params.Message.Payload, &event); err != nil {
		return err
	}
	if event.EventID == "" || event.OrderID == "" {
		return fmt.Errorf("event %s needs both an EventID and an OrderID", params.EventName)
	}
	params.Message.Metadata.Set("event_id", event.EventID)
	params.Message.Metadata.Set("order_id", event.OrderID)
	return nil
}
