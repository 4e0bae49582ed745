package deduplicator

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
)

// CancelScheduled deletes the scheduled message with a UUID in tx, a transaction on the store's database. A message is
// scheduled if it has Watermill's delay when a handler returns it or an [Outbox] stores it. Messages that share the UUID
// are all cancelled, whichever handler or outbox has them.
//
// If it returns true and tx commits, the message is never published. False means that no such message is waiting: it
// has become due and will be published, was cancelled before, or was never scheduled. If tx rolls back, the message
// stays scheduled.
//
// It returns [ErrInvalidOption] for a nil argument or an empty UUID. After any other error, roll tx back.
func CancelScheduled(ctx context.Context, store *Store, tx Transaction, uuid string) (inTime bool, err error) {
	return outbox.Cancel(ctx, store, tx, uuid)
}

// OutboxPassDelays publishes a message with Watermill's delay at once, for a publisher or broker that holds it back
// itself. Such a message cannot be cancelled. By default the outbox keeps it until it is due, except with watermill-sql's
// delayed publishers and on RabbitMQ's x-delayed-message exchanges.
func OutboxPassDelays() OutboxOption { return func(c *outboxConfig) { c.passDelays = true } }
