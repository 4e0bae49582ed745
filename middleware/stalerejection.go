package middleware

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// NewStaleRejection returns a middleware that acks and drops events that are not newer than the last one that the
// handler has applied to their entity. Entity and version are as for [RejectStale], whose versions it shares. Use it
// for events that carry the whole state of their entity.
//
// After [NewDeduplication] it joins that transaction, which must be of the same store; the other order is refused.
// Alone it begins its own, which [Tx] returns, and stores no keys: a duplicate is dropped because its version is not
// newer. Errors and returned messages are treated as by NewDeduplication.
//
// Its options are [InTransaction], [Handlers], [ExceptHandlers], [Logger], and for its own transaction [Outbox],
// [Observe] and [NoDatabaseEffects]. Another option or an invalid argument returns [deduplicator.ErrInvalidOption].
func NewStaleRejection(
	store *deduplicator.Store, entity func(*message.Message) (string, error), version ordering.VersionFunc, opts ...Option,
) (message.HandlerMiddleware, error) {
	c := newPlainConfig("NewStaleRejection", "Outbox", "InTransaction", "NoDatabaseEffects", "Observe")
	RejectStale(entity, version)(&c.config)
	c.apply(opts)
	return c.transactional(store)
}
