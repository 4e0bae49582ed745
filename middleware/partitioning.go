package middleware

import (
	"cmp"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/plain"
)

const (
	defaultLanes = 256
	maxLanes     = 1 << 16
)

// NewPartitioning returns a middleware that lets one message of an entity at a time into each handler of this process.
// A consistent hash, ordering.Lane, assigns each entity one of the handler's lanes, which run in parallel. A message
// waits for its lane until its context ends. One without an entity gets a permanent error.
//
// Lanes exclude; they cannot restore the order of messages that the subscriber has delivered concurrently. Order comes
// from the broker's shards, so each returned message gets a partition key unless it has one: its own entity, or else
// that of the handled message.
//
// Add it before [NewDeduplication] and [NewStaleRejection], or directly after them: either way it holds the lane until
// their commit. Its options are [Lanes], [Handlers], [ExceptHandlers] and [Logger]. Another option or an invalid
// argument returns deduplicator.ErrInvalidOption.
func NewPartitioning(entity func(*message.Message) (string, error), opts ...Option) (message.HandlerMiddleware, error) {
	c := newPlainConfig("NewPartitioning", "Lanes")
	c.apply(opts)
	c.check(entity != nil, "entity is nil")
	if err := c.err(); err != nil {
		return nil, err
	}
	return (&plain.Partitioning{Common: c.common(), Entity: entity, Lanes: cmp.Or(c.lanes, defaultLanes)}).Middleware, nil
}

// Lanes sets the number of lanes that [NewPartitioning] has for each handler, 1 to 65,536 and 256 by default. It bounds
// how many messages run at a time. With more lanes, fewer entities share one and wait for each other.
func Lanes(n int) Option {
	return func(c *config) {
		c.check(n >= 1 && n <= maxLanes, "Lanes: n is %d, must be 1 to %d", n, maxLanes)
		c.lanes = n
	}
}
