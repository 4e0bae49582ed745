package operate

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// author is who does an action, and why.
type author struct {
	person, note string
	entryID      string // of the action's entry, or empty for a new id: see [confirming]
}

// entry returns the action's entry for the audit log.
func (a Action) entry(by author, summary string, messages ...audit.Message) *audit.Entry {
	return &audit.Entry{
		ID: by.entryID, Action: string(a), Person: by.person, Note: by.note, Selection: audit.Selection(summary, messages...),
	}
}

// audited is how the audit log names a message.
func (m Message) audited() audit.Message {
	return audit.Message{ID: m.ID, Handler: m.Handler, Topic: m.Topic, Entity: m.subject(), Key: m.producerKey()}
}

// Deed is an entry of the audit log: what a person has done.
type Deed struct {
	ID     string    `json:"id"`
	At     time.Time `json:"at"`
	Person string    `json:"person"`
	Action Action    `json:"action"`

	// Selection has a summary on its first line. Each further line names one of the first 100 changed messages, as far as
	// they fit 60 KB, with tabs between its id, handler, topic, entity and key. The key of an output or a scheduled message
	// is its UUID. An erased message has no entity, and a hash in place of its key. The summary of a skip ends with the ids
	// of the messages that it has let run instead, which Messages does not count.
	Selection string `json:"selection"`

	Messages int    `json:"messages"`
	Note     string `json:"note,omitempty"`
}

// Deeds returns the last things that people have done, the newest first; with ids those alone.
func Deeds(ctx context.Context, store *deduplicator.Store, limit int, ids ...string) ([]Deed, error) {
	entries, err := logFilter{ids: ids}.read(ctx, core.StoreOf(store).Database(), limit)
	var deeds []Deed
	for _, e := range entries {
		deeds = append(deeds, e.Deed)
	}
	return deeds, err
}

// logEntry is a [Deed] whose selection is parsed.
type logEntry struct {
	Deed
	Summary  string
	Named    []audit.Message
	released audit.Released

	micros int64 // At, which is not rounded
}

// changed is how many messages the action has changed in any way.
func (e logEntry) changed() int { return e.Messages + e.released.Count }

// namedReleased returns the named messages that a skip has let run.
func (e logEntry) namedReleased() []audit.Message {
	return slices.DeleteFunc(slices.Clone(e.Named), func(m audit.Message) bool { return !slices.Contains(e.released.IDs, m.ID) })
}

// withPlainBreaks returns a note with the line breaks that were typed. A browser sends each as CR LF.
func withPlainBreaks(note string) string { return strings.ReplaceAll(note, "\r\n", "\n") }

// logFilter selects the entries that match all of its non-zero fields.
type logFilter struct {
	ids  []string
	find string // a part of the person, the note, the summary or a message's names

	// The last entry of the previous page has this time, in microseconds, and this id.
	beforeMicros int64
	beforeID     string
}

// read returns entries, the newest first. Their ids do not tell that order, because the console derives an id from the
// time at which it has served the form.
func (f logFilter) read(ctx context.Context, db *sqldb.Database, limit int) ([]logEntry, error) {
	at, where, args := db.Dialect.Epoch("acted_at"), audit.IsEntry, []any(nil)
	if len(f.ids) > 0 {
		among, ids := sqldb.In(f.ids)
		where, args = where+" AND id"+among, ids
	}
	if f.find != "" {
		like := func(part string) string { return "%" + likeEscaper.Replace(part) + "%" }
		typed := like(text.Fit(f.find))
		where += " AND (selection LIKE ? ESCAPE '!' OR selection LIKE ? OR person LIKE ? ESCAPE '!' OR note LIKE ? ESCAPE '!')"
		args = append(args, like(audit.Field(f.find)), like(audit.ErasedKey(f.find)), typed, typed)
	}
	if f.beforeID != "" {
		where, args = where+" AND ("+at+", id) < (?, ?)", append(args, f.beforeMicros, f.beforeID)
	}
	// The database sorts only ids, because the long columns may not fit MySQL's sort buffer.
	entries, err := read(ctx, db, func(scan sqldb.Scan) (e logEntry, err error) {
		err = scan(&e.ID, &e.micros, &e.Person, &e.Action, &e.Selection, &e.Messages, &e.Note)
		e.At, e.Note = when(e.micros), withPlainBreaks(e.Note)
		e.Summary, e.Named = audit.Parse(e.Selection)
		if e.Action == Skip {
			e.Summary, e.released = audit.CutReleased(e.Summary)
		}
		return e, err
	}, "SELECT a.id, page.micros, a.person, a.action, a.selection, a.messages, a.note"+
		" FROM (SELECT id, "+at+" AS micros FROM {actions} WHERE "+where+" ORDER BY micros DESC, id DESC LIMIT ?) page"+
		" JOIN {actions} a ON a.id = page.id", append(args, limit)...)
	slices.SortFunc(entries, func(a, b logEntry) int { return cmp.Or(cmp.Compare(b.micros, a.micros), cmp.Compare(b.ID, a.ID)) })
	return entries, err
}

// skipsOf returns, by [Message.Action], the entries of the actions that have skipped or dropped messages.
func skipsOf(ctx context.Context, db *sqldb.Database, messages []Message) (map[string]*Deed, error) {
	var ids []string
	for _, m := range messages {
		if m.Action != "" {
			ids = append(ids, m.Action)
		}
	}
	if len(ids) == 0 {
		return nil, nil
	}
	entries, err := logFilter{ids: ids}.read(ctx, db, len(ids))
	skips := map[string]*Deed{}
	for _, e := range entries {
		skips[e.ID] = &e.Deed
	}
	return skips, err
}
