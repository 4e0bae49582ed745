package operate

import (
	"context"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

var listCommand = command{
	name: "list", section: inspect, arguments: messageIDs("[ID…]"),
	summary: "the first held message of each entity",
	details: "With ids, --entity or --reason behind, it also lists the messages that are blocked.",
	flags:   withSelection(listLimitFlag, jsonFlag),
	run:     (*terminal).list,
}

var exportCommand = command{
	name: "export", section: inspect, arguments: messageIDs("[ID…]"),
	summary: "JSON lines with metadata and payload",
	details: "It includes the messages that are blocked. Payloads are in base64.",
	flags:   withSelection(exportLimitFlag, alwaysJSONFlag),
	run:     (*terminal).export,
}

// listedByDefault is how many rows a table has without --limit.
const listedByDefault = 50

var (
	listLimitFlag   = limitFlag("list at most N; 0 lists all (default 50, and all with --json)")
	exportLimitFlag = limitFlag("export at most N (default all)")
	alwaysJSONFlag  = jsonFlag.withHelp("has no effect: an export is always JSON")
)

func (t *terminal) list(ctx context.Context) error {
	if t.json {
		return each(ctx, t.store, t.Filter, t.limit.or(0), func(m Message) error { return t.object(m) })
	}
	limit := t.limit.or(listedByDefault)
	var all []Message
	if err := each(ctx, t.store, t.Filter, limit, func(m Message) error { all = append(all, m); return nil }); err != nil {
		return err
	}
	if len(all) == 0 {
		t.print("no message matches\n")
		return nil
	}
	outlook, err := readOutlook(ctx, t.store, t.now)
	if err != nil {
		return err
	}
	t.table("ID HANDLER MESSAGE BLOCKS RETRIES SINCE NEXT_RETRY ERROR", func(row func(...any)) {
		for _, m := range all {
			try := outlook.Next(m.Handler, m.Reason, m.NextTry)
			if m.Action != "" {
				try = "never"
			}
			row(m.ID, m.Handler, m.title(), m.Behind, m.Tried, clock(m.HeldAt, t.now), try, m.Error)
		}
	})
	if len(all) == limit {
		t.print("there may be more: --limit 0 lists all\n")
	}
	return nil
}

func (t *terminal) export(ctx context.Context) error {
	return export(ctx, t.store, t.Filter, t.limit.or(0), t.object)
}

// export writes messages with their content.
func export(ctx context.Context, store *deduplicator.Store, f Filter, limit int, write func(any) error) error {
	f.behind = true // or those would be missing where somebody keeps the file
	return each(ctx, store, f, limit, func(m Message) error {
		_, content, err := readContent(ctx, store.Database(), f, &m)
		if errors.Is(err, ErrNotFound) { // it was done in between
			return nil
		}
		if err != nil {
			return err
		}
		return write(struct {
			Message
			Content
		}{m, content})
	})
}
