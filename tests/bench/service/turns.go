package main

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// turnCounter counts the plugin's messages for Config.Turn. A middleware would count too many, because the plugin can send
// a message back through the middlewares without an attempt, and with no error.
type turnCounter struct{ *service }

func (s *service) countTurns() pluginOption {
	return middleware.Observe(func(*deduplicator.Store) (middleware.Observer, error) { return turnCounter{s}, nil })
}

func (c turnCounter) Try(ctx context.Context, _ *message.Message) (context.Context, func(string, error)) {
	return ctx, c.countOutcome
}

func (c turnCounter) countOutcome(outcome string, err error) {
	if check(err); outcome != middleware.Returned {
		c.countDone()
	}
}

func (turnCounter) Handler(h message.HandlerFunc) message.HandlerFunc { return h }

func (turnCounter) Send(string, string, *message.Message) func(error) { return func(error) {} }
