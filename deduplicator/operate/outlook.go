package operate

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

// outlook says when held messages run, which depends on their handler too.
type outlook struct {
	now    time.Time
	paused []pause
}

func readOutlook(ctx context.Context, store *deduplicator.Store, now time.Time) (outlook, error) {
	paused, err := pauses(ctx, store)
	return outlook{now: now, paused: paused}, err
}

// Next says when a handler retries a message that is due at try.
func (o outlook) Next(handler string, reason deduplicator.Reason, try time.Time) string {
	waitsForItsTime := !try.IsZero() && reason != deduplicator.Missing && reason != deduplicator.Behind
	for _, p := range o.paused {
		switch {
		case p.handler != handler || !waitsForItsTime:
		case !p.isRest():
			return "after the pause"
		case p.restsUntil.After(try):
			try = p.restsUntil
		}
	}
	return next(reason, try, o.now)
}
