package operate

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

var showCommand = command{
	name: "show", section: inspect, arguments: messageIDs("ID"),
	summary: "one message with its error and attempts",
	flags:   []flagSpec{payloadFlag, jsonFlag},
	run:     (*terminal).show,
}

var payloadFlag = boolFlag("payload", "show payload and metadata too", func(o *options) *bool { return &o.payload })

func (t *terminal) show(ctx context.Context) error {
	id, err := t.one()
	if err != nil {
		return err
	}
	m, tries, content, err := Show(ctx, t.store, id)
	if err != nil {
		return err
	}
	if t.json {
		shown := struct {
			Message
			Tries []Try `json:"tries"`
			*Content
		}{Message: m, Tries: tries}
		if t.payload {
			shown.Content = &content
		}
		return t.object(shown)
	}
	t.print("%s, held by %s since %s (%s)\n", m.title(), line(m.Handler), clock(m.HeldAt, t.now), brief(t.now.Sub(m.HeldAt)))
	field := func(name, format string, args ...any) { t.print("%-9s %s\n", name, fmt.Sprintf(format, args...)) }
	if m.Action != "" {
		deeds, err := Deeds(ctx, t.store, 1, m.Action)
		if err != nil {
			return err
		}
		for _, d := range deeds {
			field(d.Action.past(), "%s by %s: %s", clock(d.At, t.now), line(d.Person), line(d.Note))
		}
	}
	field("reason", "%s", m.Reason)
	field("error", "%s", line(m.Error))
	if m.Action == "" {
		outlook, err := readOutlook(ctx, t.store, t.now)
		if err != nil {
			return err
		}
		field("retry", "%s", outlook.Next(m.Handler, m.Reason, m.NextTry))
		field("blocks", "%s", count(m.Behind, "later event"))
	}
	for i, try := range slices.Backward(tries) {
		if i == len(tries)-1 || try.Error != tries[i+1].Error {
			field("attempt", "%s on %s: %s", clock(try.At, t.now), line(try.Host), line(try.Error))
		}
	}
	field("topic", "%s", line(m.Topic))
	field("key", "%s", line(m.Key))
	field("uuid", "%s", line(m.UUID))
	if m.Reason == deduplicator.Unknown || m.Reason == deduplicator.Permanent {
		effects, err := Effects(ctx, t.store, m)
		if err != nil {
			return err
		}
		for _, e := range effects {
			field("effect", "%s, since %s: look for %s at the provider, then held settle %d", line(e.Name), clock(e.Started, t.now), line(e.Key), m.ID)
		}
	}
	if !t.payload {
		field("payload", "%s, shown with --payload", count(len(content.Payload), "byte"))
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(content.Metadata)) {
		field("metadata", "%s: %s", line(name), line(content.Metadata[name]))
	}
	t.print("\n%s\n", visible(string(content.Payload)))
	return nil
}

// one returns the only id of the command line.
func (t *terminal) one() (int64, error) {
	if len(t.IDs) != 1 {
		return 0, fmt.Errorf("%w: give one id of a message; held list shows them", errUsage)
	}
	return t.IDs[0], nil
}
