package middleware

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
)

// NewDeduplication returns a middleware that runs each message in a transaction, which [Tx] returns, and records its
// key there. A duplicate is acked and does not reach the handler. Keys belong to the handler's name and are those of
// the plugin [Deduplicate], so a handler can move between the two.
//
// Errors roll back and go to the middlewares before it, and then to the broker as a nack. Add it after Watermill's
// Retry and PoisonQueue, and filter the latter with [IsPoison]. A panic is returned as a [PanicError]. A handler that
// returns messages needs [Outbox]. Old keys are deleted only when the service calls store.Clean.
//
// Its options are [Outbox], [Fingerprint], [RejectStale], [RejectReplayed], [InTransaction], [Trail], [Observe],
// [Handlers], [ExceptHandlers], [NoDatabaseEffects] and [Logger]. Another option or an invalid argument returns
// [deduplicator.ErrInvalidOption]. So does each message of a handler that is set up unsafely: see docs/middlewares.md.
func NewDeduplication(store *deduplicator.Store, key deduplicator.KeyFunc, opts ...Option) (message.HandlerMiddleware, error) {
	c := newPlainConfig("NewDeduplication", "Outbox", "Fingerprint", "RejectStale", "RejectReplayed", "InTransaction",
		"Trail", "Observe", "NoDatabaseEffects")
	c.execution.Extractors = executor.Extractors{Key: key, Fingerprint: payload}
	c.apply(opts)
	c.check(key != nil, "key is nil")
	return c.transactional(store)
}
