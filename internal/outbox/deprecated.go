package outbox

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
)

// Send publishes stored outputs until ctx is cancelled.
//
// Deprecated: Use [Outbox.Relay].
func (o *Outbox) Send(ctx context.Context, member *membership.Member) {
	o.Relay(ctx, member, func() {})
}

// Leave leaves outputs to the relay.
//
// Deprecated: Use [Outbox.Release].
func (o *Outbox) Leave(ctx context.Context, outputs ...Output) { o.Release(ctx, outputs...) }
