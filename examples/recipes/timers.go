package recipes

import (
	"context"
	"time"
	"uuid"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// carts reminds a customer of a cart that has been idle for some time. Each visit moves the reminder. A cart has the id
// of its future order. The deduplication needs the option middleware.Outbox.
//
//	CREATE TABLE carts (id text PRIMARY KEY, reminder text NOT NULL, reminded integer NOT NULL DEFAULT 0);
type carts struct {
	store    *deduplicator.Store
	idleTime time.Duration
}

func addReminders(router *message.Router, c carts, publisher message.Publisher, subscriber message.Subscriber) {
	router.AddHandler("cart-visits", "visits", subscriber, "reminders", publisher, c.visit)
	router.AddConsumerHandler("cart-reminders", "reminders", subscriber, c.remind)
}

func (c carts) visit(msg *message.Message) ([]*message.Message, error) {
	ctx, cart := msg.Context(), msg.Metadata.Get("order_id")
	timer, eventID := "reminder-"+cart, uuid.NewV7().String()
	tx := middleware.Tx(ctx)
	if _, err := tx.ExecContext(ctx, `INSERT INTO carts (id, reminder) VALUES ($1, $2)
		ON CONFLICT (id) DO UPDATE SET reminder = excluded.reminder`, cart, eventID); err != nil {
		return nil, err
	}
	if _, err := deduplicator.CancelScheduled(ctx, c.store, tx, timer); err != nil {
		return nil, err
	}
	reminder := message.NewMessage(timer, []byte(cart)) // The UUID names the timer.
	reminder.Metadata.Set("event_id", eventID)          // Each reminder is a new event.
	reminder.Metadata.Set("order_id", cart)             // for the receiver's partitioning
	delay.Message(reminder, delay.For(c.idleTime))
	return []*message.Message{reminder}, nil
}

// remind ignores a reminder that a later visit was too late to cancel.
func (carts) remind(msg *message.Message) error {
	ctx := msg.Context()
	_, err := middleware.Tx(ctx).ExecContext(ctx, "UPDATE carts SET reminded = reminded + 1 WHERE id = $1 AND reminder = $2",
		string(msg.Payload), msg.Metadata.Get("event_id"))
	return err
}

// cqrsCarts is [carts] for Watermill's cqrs component. Each timer gets a new UUID, as the key deduplicator.FromUUID
// requires, so the cart's row remembers the one to cancel.
type cqrsCarts struct {
	carts
	bus *cqrs.EventBus // on outbox.Publisher(), with nameTimer as its OnPublish
}

type cartVisited struct{ EventID, OrderID string }

type cartIdle struct{ EventID, OrderID string }

// nameTimer replaces the UUID that the marshaler has made, which the caller of Publish never learns.
func nameTimer(params cqrs.OnEventSendParams) error {
	if idle, ok := params.Event.(cartIdle); ok {
		params.Message.UUID = idle.EventID
	}
	return copyIDs(params)
}

func (c cqrsCarts) onVisited(ctx context.Context, event *cartVisited) error {
	tx, timer := middleware.Tx(ctx), uuid.NewV7().String()
	var previous string // The statement locks the cart's row, and leaves an existing one as it is.
	if err := tx.QueryRowContext(ctx, `INSERT INTO carts (id, reminder) VALUES ($1, 'none')
		ON CONFLICT (id) DO UPDATE SET id = excluded.id RETURNING reminder`, event.OrderID).Scan(&previous); err != nil {
		return err
	}
	if _, err := deduplicator.CancelScheduled(ctx, c.store, tx, previous); err != nil {
		return err
	}
	if _, err := tx.ExecContext(ctx, "UPDATE carts SET reminder = $2 WHERE id = $1", event.OrderID, timer); err != nil {
		return err
	}
	return c.bus.Publish(delay.WithContext(ctx, delay.For(c.idleTime)), cartIdle{EventID: timer, OrderID: event.OrderID})
}

func (cqrsCarts) onIdle(ctx context.Context, event *cartIdle) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "UPDATE carts SET reminded = reminded + 1 WHERE id = $1 AND reminder = $2",
		event.OrderID, event.EventID)
	return err
}
