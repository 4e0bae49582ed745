package outbox

import (
	"context"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

// Propagator carries context values through the table, in a message's metadata. Either function may be nil.
type Propagator struct {
	// Save writes values of ctx to an empty map. They are added to the message, whose own fields take precedence.
	Save func(ctx context.Context, metadata message.Metadata)

	// Restore returns the context with which the relay publishes the message.
	Restore func(ctx context.Context, metadata message.Metadata) context.Context
}

// KeepContext adds a propagator. It must be called before the outbox is used.
func (o *Outbox) KeepContext(p Propagator) { o.propagators = append(o.propagators, p) }

// SetTracing sets the propagator of trace contexts for all outboxes of the table. It may be called at any time.
func (t *Table) SetTracing(p Propagator) { t.tracing.Store(&p) }

func (o *Outbox) allPropagators() []Propagator {
	if tracing := o.table.tracing.Load(); tracing != nil {
		return append(slices.Clip(o.propagators), *tracing)
	}
	return o.propagators
}

// saveContext adds to the metadata of msg what would be lost with ctx.
func (o *Outbox) saveContext(ctx context.Context, msg *message.Message) {
	if fields, ok := o.contextDelay(ctx); ok && fieldsOf(msg.Metadata).until == "" {
		fields.applyTo(msg)
	}
	saved := message.Metadata{}
	for _, p := range o.allPropagators() {
		if p.Save != nil {
			p.Save(ctx, saved)
		}
	}
	for field, value := range saved {
		if msg.Metadata[field] == "" {
			envelope.Set(msg, field, value)
		}
	}
}

// restoreContext gives msg a context that is derived from ctx and has the saved values.
func (o *Outbox) restoreContext(ctx context.Context, msg *message.Message) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("restoring the context panicked: %v", value)
		}
	}()
	msg.SetContext(ctx)
	for _, p := range o.allPropagators() {
		if p.Restore != nil {
			msg.SetContext(p.Restore(msg.Context(), msg.Metadata))
		}
	}
	return nil
}
