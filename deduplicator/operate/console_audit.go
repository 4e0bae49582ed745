package operate

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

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
	First, Folded []audit.Message
	Unnamed       int // messages beyond the entry's limit
}

// Others is how many messages the entry has besides the first ones.
func (e entryRow) Others() int { return len(e.Folded) + e.Unnamed }

// entryRows puts the messages first that the operator searches for: those with that name, then those with a part of it.
func entryRows(entries []logEntry, find string) []entryRow {
	find = strings.ToLower(key(find))
	distance := func(m audit.Message) int {
		entity, key := strings.ToLower(m.Entity), strings.ToLower(m.Key)
		switch {
		case find == "", entity == find, key == find:
			return 0
		case strings.Contains(entity, find), strings.Contains(key, find):
			return 1
		}
		return 2
	}
	rows := make([]entryRow, len(entries))
	for i, e := range entries {
		slices.SortStableFunc(e.Named, func(a, b audit.Message) int { return distance(a) - distance(b) })
		first := min(len(e.Named), messagesAtFirst)
		rows[i] = entryRow{logEntry: e, First: e.Named[:first], Folded: e.Named[first:]}
		if first > 0 {
			rows[i].Unnamed = max(e.Messages-len(e.Named), 0)
		}
	}
	return rows
}

func (c *console) auditLog(w http.ResponseWriter, r *http.Request, f *frame) error {
	filter := logFilter{find: r.Form.Get("find"), beforeMicros: numberIn(r.Form, "at"), beforeID: r.Form.Get("before")}
	entries, err := filter.read(r.Context(), c.db, entriesPerPage+1)
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Find, Next string
		Entries    []entryRow
	}{frame: f, Find: filter.find}
	if len(entries) > entriesPerPage {
		entries = entries[:entriesPerPage]
		last := entries[entriesPerPage-1]
		next := url.Values{"find": {escaped(filter.find)}, "at": {fmt.Sprint(last.micros)}, "before": {last.ID}}
		view.Next = "audit?" + next.Encode()
	}
	f.Title, view.Entries = "Audit log", entryRows(entries, filter.find)
	return c.render(w, http.StatusOK, "audit", view)
}
