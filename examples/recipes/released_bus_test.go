package recipes

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// The manual recommended this recipe before Outbox.SharedPublisher. It stays under test because users have copied it.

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
