//go:build !baseline

package main

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// withDeduplication returns the handler inside the deduplication middleware, wrapped as the Router would wrap it.
func (s *service) withDeduplication() message.NoPublishHandlerFunc {
	deduplication := must(middleware.NewDeduplication(s.store, deduplicator.FromUUID()))
	handler := deduplication(func(msg *message.Message) ([]*message.Message, error) {
		return nil, s.sell(msg.Context(), middleware.Tx(msg.Context()), msg)
	})
	return func(msg *message.Message) error {
		_, err := handler(msg)
		return err
	}
}
