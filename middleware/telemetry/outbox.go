package telemetry

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
	"go.opentelemetry.io/otel/propagation"

	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
)

// outboxPropagator continues a trace through the store's outboxes.
func (t *tracing) outboxPropagator() outbox.Propagator {
	return outbox.Propagator{
		Save: func(ctx context.Context, metadata message.Metadata) {
			t.propagator.Inject(ctx, propagation.MapCarrier(metadata))
		},
		Restore: func(ctx context.Context, metadata message.Metadata) context.Context {
			return t.propagator.Extract(ctx, propagation.MapCarrier(metadata))
		},
	}
}
