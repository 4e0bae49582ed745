package operate

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
)

// The overview and the audit log's own page show this many entries, and this many messages of each at first.
const (
	entriesInOverview = 8
	entriesPerPage    = 50
	messagesAtFirst   = 3
)

// entryRow is an entry of the audit log as a page shows it.
type entryRow struct {
	logEntry
	First, Folded []namedMessage
	Unnamed       int    // messages beyond the entry's limit
	Counts        string // of a skip that has let messages run; otherwise empty
}

// namedMessage is a message of an entry. Fate is empty unless the entry's messages differ in what has become of them.
type namedMessage struct {
	audit.Message
	Fate string
}

// Others is how many messages the entry has besides the first ones.
func (e entryRow) Others() int { return len(e.Folded) + e.Unnamed }

// entryRows puts the messages first that the operator searches for: those with that name, then those with a part of it.
func entryRows(ctx context.Context, db *sqldb.Database, entries []logEntry, find string) ([]entryRow, error) {
	erased := audit.ErasedKey(find)
	find = strings.ToLower(key(find))
	distance := func(m namedMessage) int {
		entity, key := strings.ToLower(m.Entity), strings.ToLower(m.Key)
		switch {
		case find == "", entity == find, key == find, key == erased:
			return 0
		case strings.Contains(entity, find), strings.Contains(key, find):
			return 1
		}
		return 2
	}
	rows := make([]entryRow, len(entries))
	for i, e := range entries {
		named, counts, err := fatesOf(ctx, db, e)
		if err != nil {
			return nil, err
		}
		slices.SortStableFunc(named, func(a, b namedMessage) int { return distance(a) - distance(b) })
		first := min(len(named), messagesAtFirst)
		rows[i] = entryRow{logEntry: e, First: named[:first], Folded: named[first:], Counts: counts}
		if first > 0 {
			rows[i].Unnamed = max(e.changed()-len(named), 0)
		}
	}
	return rows, nil
}

// fatesOf returns the named messages of an entry, and its counts if it is a skip that has let messages run. Those run
// after the entry is stored, so only the other tables tell whether they were processed.
func fatesOf(ctx context.Context, db *sqldb.Database, e logEntry) (named []namedMessage, counts string, _ error) {
	released := e.namedReleased()
	processed, err := processedAmong(ctx, db, released)
	for _, m := range e.Named {
		fate := ""
		switch {
		case processed[m.ID]:
			fate = stateProcessed
		case slices.Contains(e.released.IDs, m.ID):
			fate = "released to run"
		case e.released.Count > 0:
			fate = stateSkipped
		}
		named = append(named, namedMessage{m, fate})
	}
	if e.released.Count > 0 {
		o := outcome{action: e.Action, changed: e.changed(), released: e.released.Count}
		if len(released) == e.released.Count { // Nothing tells whether a message that the entry does not name has run.
			o.gone = len(processed)
		}
		counts = o.counts()
	}
	return named, counts, err
}

// processedAmong returns the ids of those messages whose key is recorded, and which are neither held nor skipped.
func processedAmong(ctx context.Context, db *sqldb.Database, messages []audit.Message) (map[int64]bool, error) {
	if len(messages) == 0 {
		return nil, nil
	}
	var keys []string
	var ids []int64
	for _, m := range messages {
		keys, ids = append(keys, m.Key), append(ids, m.ID)
	}
	among, args := sqldb.In(keys)
	recorded, err := read(ctx, db, func(scan sqldb.Scan) (m audit.Message, err error) {
		err = scan(&m.Handler, &m.Key)
		return m, err
	}, "SELECT consumer_name, message_key FROM {processed_messages} WHERE message_key"+among, args...)
	if err != nil {
		return nil, err
	}
	processed := map[int64]bool{}
	for _, m := range messages {
		if slices.Contains(recorded, audit.Message{Handler: m.Handler, Key: m.Key}) {
			processed[m.ID] = true
		}
	}
	for _, isSkipped := range []bool{false, true} {
		stored, err := withIDs(ctx, db, isSkipped, ids)
		if err != nil {
			return nil, err
		}
		for _, m := range stored {
			delete(processed, m.ID)
		}
	}
	return processed, nil
}

func (c *console) auditLog(w http.ResponseWriter, r *http.Request, f *frame) error {
	filter := logFilter{find: r.Form.Get("find"), beforeMicros: numberIn(r.Form, "at"), beforeID: r.Form.Get("before")}
	entries, err := filter.read(r.Context(), c.db, entriesPerPage+1)
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Find    string
		Pages   pager
		Entries []entryRow
	}{frame: f, Find: filter.find}
	var next url.Values
	if len(entries) > entriesPerPage {
		entries = entries[:entriesPerPage]
		last := entries[entriesPerPage-1]
		next = url.Values{"at": {fmt.Sprint(last.micros)}, "before": {last.ID}}
	}
	f.Title, view.Pages = "Audit log", pagerOf(f.Here, r.Form, next)
	if view.Entries, err = entryRows(r.Context(), c.db, entries, filter.find); err != nil {
		return err
	}
	return c.render(w, http.StatusOK, "audit", view)
}
