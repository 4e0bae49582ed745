package main

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// withDeduplication returns the handler inside the plain middlewares, wrapped as the Router would wrap it.
func (s *service) withDeduplication() message.NoPublishHandlerFunc {
	handler := func(msg *message.Message) ([]*message.Message, error) {
		return nil, s.sell(msg.Context(), middleware.Tx(msg.Context()), msg.Payload)
	}
	var options []deduplicationOption
	if s.config.RejectStale {
		options = append(options, middleware.RejectStale(entityOf, ordering.VersionFromMetadata("version")))
	}
	handler = must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), options...))(handler)
	if s.config.RejectStale {
		handler = must(middleware.NewPartitioning(entityOf))(handler)
	}
	return func(msg *message.Message) error {
		_, err := handler(msg)
		return err
	}
}
