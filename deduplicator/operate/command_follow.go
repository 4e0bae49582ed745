package operate

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

var followCommand = command{
	name: "follow", section: inspect, arguments: messageIDs("[ID…]"),
	summary: "print changes until no selected message is held",
	flags:   withSelection(jsonFlag),
	run:     (*terminal).follow,
}

// look is how often follow asks.
const look = 500 * time.Millisecond

// follow tells what becomes of the chosen messages until none is held, or ctx ends.
func (t *terminal) follow(ctx context.Context) error {
	var before map[int64]Message
	t.capped = !t.json
	db := t.store.Database()
	for {
		where, args := t.where(db.Dialect)
		all, err := list(ctx, db, t.Filter, where+" ORDER BY h.id LIMIT 10000", args...)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		if t.now, err = db.Now(ctx); err != nil {
			return err
		}
		held := map[int64]Message{}
		tell := func(what string, m Message, more string) {
			if t.json {
				_ = t.object(struct {
					At   time.Time `json:"at"`
					What string    `json:"what"`
					Message
				}{t.now, what, m})
				return
			}
			t.print("%s  %-8s  %s  %s\n", t.now.Format(time.TimeOnly), what, m.title(), more)
		}
		for _, m := range all {
			held[m.ID] = m
			if old, known := before[m.ID]; before != nil && (!known || old.Tried != m.Tried) {
				tell("held", m, line(m.Error))
			}
		}
		for _, id := range slices.Sorted(maps.Keys(before)) {
			if _, still := held[id]; !still {
				m := before[id]
				tell("gone on", m, "after "+brief(t.now.Sub(m.HeldAt)))
			}
		}
		if before = held; len(held) == 0 {
			if !t.json {
				t.print("nothing is held\n")
			}
			return nil
		}
		if !async.Pause(ctx, look) {
			return nil
		}
	}
}
