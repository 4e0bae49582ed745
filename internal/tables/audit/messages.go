package audit

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Format 6 names an entry's messages in the column selection, so it needs no schema step. The first line is a summary,
// which is all that earlier formats have. Each further line is a [Message], with tabs between its fields.

// Message names a message that an action has changed. It has nothing that only some users of the console may read.
type Message struct {
	ID             int64 // of a held or scheduled message, or the number of an output; 0 if it is unknown
	Handler, Topic string
	Entity         string
	Key            string // the deduplication key, or the UUID of an output or a scheduled message
}

// An entry names the first messages that fit both limits.
const (
	MaxNamed          = 100
	maxSelectionBytes = 60_000 // MySQL's column holds 65,535.
)

// Field returns a name as an entry has it: as a hash if it is too long for a key, and without tabs or line breaks.
func Field(name string) string { return text.Escaped(sqldb.StoredKey(name)) }

// Selection returns a selection with further messages, as far as they fit.
func Selection(selection string, messages ...Message) string {
	room := max(MaxNamed-strings.Count(selection, "\n"), 0)
	for _, m := range messages[:min(len(messages), room)] {
		fields := []string{strconv.FormatInt(m.ID, 10), Field(m.Handler), Field(m.Topic), Field(m.Entity), Field(m.Key)}
		longer := selection + "\n" + strings.Join(fields, "\t")
		if len(longer) > maxSelectionBytes {
			break
		}
		selection = longer
	}
	return selection
}

// Parse is the inverse of [Selection]. Text in another form is all summary: that of an earlier format may have a key
// with a line break.
func Parse(selection string) (summary string, messages []Message) {
	lines := strings.Split(selection, "\n")
	for _, line := range lines[1:] {
		fields := strings.Split(line, "\t")
		id, err := strconv.ParseInt(fields[0], 10, 64)
		if err != nil || len(fields) != 5 {
			return selection, nil
		}
		messages = append(messages, Message{
			ID: id, Handler: text.Unescaped(fields[1]), Topic: text.Unescaped(fields[2]),
			Entity: text.Unescaped(fields[3]), Key: text.Unescaped(fields[4]),
		})
	}
	return lines[0], messages
}

// Name adds messages to the transaction's entry, as far as they fit.
func (tx Tx) Name(ctx context.Context, messages []Message) error {
	return tx.rewrite(ctx, tx.EntryID, func(selection string) string { return Selection(selection, messages...) })
}

// Forget removes the entities of erased messages from all entries, because an entity comes from the payload or the
// metadata. Their keys stay, as they do in processed_messages. Handlers are not compared, since they can be renamed.
func (tx Tx) Forget(ctx context.Context, erased []Message) error {
	type event struct{ entity, key string }
	isErased := map[event]bool{}
	for _, m := range erased {
		if m.Entity != "" {
			isErased[event{Field(m.Entity), Field(m.Key)}] = true
		}
	}
	if len(isErased) == 0 {
		return nil
	}
	mustForget := func(m Message) bool { return isErased[event{Field(m.Entity), Field(m.Key)}] }

	var affected []string
	query := tx.DB.Bind("SELECT id, selection FROM {actions} WHERE " + IsEntry + " AND selection LIKE ? ORDER BY id")
	rows, err := tx.QueryContext(ctx, query, "%\t%")
	err = sqldb.EachRow(rows, err, func() error {
		var id, selection string
		err := rows.Scan(&id, &selection)
		if _, messages := Parse(selection); slices.ContainsFunc(messages, mustForget) {
			affected = append(affected, id)
		}
		return err
	})
	if err != nil {
		return err
	}
	for _, id := range affected {
		// Lock the entry, or two erasures would each write back the entity that the other one removes.
		if err := tx.lock(ctx, id); err != nil {
			return err
		}
		err := tx.rewrite(ctx, id, func(selection string) string {
			summary, messages := Parse(selection)
			for i, m := range messages {
				if mustForget(m) {
					messages[i].Entity = ""
				}
			}
			return Selection(summary, messages...)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// rewrite changes the selection of an entry that the transaction has locked, unless retention has deleted it.
func (tx Tx) rewrite(ctx context.Context, id string, change func(selection string) string) error {
	stored, err := sqldb.Column[string](tx.QueryContext(ctx, tx.DB.Bind("SELECT selection FROM {actions} WHERE id = ?"), id))
	if err != nil || len(stored) == 0 {
		return err
	}
	return tx.Write(ctx, "UPDATE {actions} SET selection = ? WHERE id = ?", change(stored[0]), id)
}
