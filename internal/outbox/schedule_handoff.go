package outbox

import (
	"context"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// A scheduled output that a handler returns passes the Router's middlewares like any other. Its row is reserved
// meanwhile, so that it cannot be moved without their changes. The reservation of one that is due later just runs out.

const warnDelayedLate = "a middleware sets the delay of messages that the handler returns; if the process crashes or a " +
	"middleware fails right after the commit, they are published at once: set it in the handler or in InTransaction"

// isDueSoon reports whether a scheduled output may be due before a reservation that is made now has run out.
func (o *Outbox) isDueSoon(out Output) bool {
	return out.isScheduled() && out.due.Before(o.table.now().Add(reservation))
}

func (o *Outbox) reserveScheduled(ctx context.Context, out Output, until string) {
	// If this fails, the previous reservation runs out.
	_ = o.table.changeScheduled(ctx, out, "UPDATE {scheduled_messages} SET reserved_until = "+until)
}

// keepReserved renews the reservations of scheduled outputs until the middlewares have returned. The function that it
// returns waits for the last renewal.
func (h *Handoff) keepReserved(ctx context.Context) (stop func()) {
	o := h.outbox
	if !slices.ContainsFunc(h.outputs, Output.isScheduled) {
		return func() {}
	}
	return async.Background(context.WithoutCancel(ctx), func(ctx context.Context) {
		for async.Pause(ctx, reservation/5) && !h.claimed.Load() {
			for _, out := range h.outputs {
				if o.isDueSoon(out) && ctx.Err() == nil {
					o.reserveScheduled(ctx, out, o.table.db.Dialect.FromNow(reservation))
				}
			}
		}
	})
}

// settleScheduled stores the final form of the scheduled outputs, and takes them out of the delivery.
func (h *Handoff) settleScheduled(ctx context.Context, d *delivery) {
	o := h.outbox
	h.stopReserving()
	for _, it := range d.items {
		switch {
		case !it.output.isScheduled():
			if it.unsaved && o.schedules() && !o.pending(fieldsOf(it.final.Metadata)).IsZero() {
				o.warn(warnDelayedLate)
			}
		case it.unsaved:
			o.warn(warnChanged)
			if o.table.rewrite(ctx, it.output, it.final) != nil {
				o.track(ctx, func(t *tracker) { t.markRewriteFailed(rewrite{it.output, it.final}) })
			}
		case o.isDueSoon(it.output):
			o.reserveScheduled(ctx, it.output, unreserved)
		}
	}
	d.items = slices.DeleteFunc(d.items, func(it *item) bool { return it.output.isScheduled() })
}

// deleteMerged deletes the scheduled outputs that a middleware has merged into other messages, once those are durable.
func (h *Handoff) deleteMerged(ctx context.Context, d *delivery) {
	if slices.ContainsFunc(d.items, func(it *item) bool { return it.unsaved && !it.added && !it.published }) {
		return
	}
	for _, out := range d.merged {
		if !out.isScheduled() {
			continue
		}
		if err := h.outbox.table.changeScheduled(ctx, out, "DELETE FROM {scheduled_messages}"); err != nil {
			h.outbox.log.error("Can't delete a scheduled message that a middleware has replaced; it will be published too", err)
		}
	}
}
