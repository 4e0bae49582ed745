package audit

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Format 6 names an entry's messages in the column selection, so it needs no schema step. The first line is a summary,
// which is all that formats up to 5 have. Each further line is a [Message], with tabs between its fields.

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

// narrowed returns m with a hash for each name that is not ASCII in an entry. A name may come from the metadata, which can
// have characters that the database's encoding lacks, and that must not keep an operator from repairing the message.
func (m Message) narrowed() Message {
	for _, name := range []*string{&m.Handler, &m.Topic, &m.Entity, &m.Key} {
		if strings.ContainsFunc(Field(*name), func(r rune) bool { return r > unicode.MaxASCII }) {
			*name = sqldb.EncodeKey("\x00" + *name) // The NUL makes EncodeKey hash the name.
		}
	}
	return m
}

// storable returns messages as the database accepts them.
func (tx Tx) storable(messages []Message) []Message {
	if !tx.entry.isNarrow {
		return messages
	}
	narrowed := make([]Message, len(messages))
	for i, m := range messages {
		narrowed[i] = m.narrowed()
	}
	return narrowed
}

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

// Parse is the inverse of [Selection]. Text in another form is all summary: that of formats up to 5 may have a key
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
	messages = tx.storable(messages)
	return tx.rewrite(ctx, tx.EntryID, func(selection string) string { return Selection(selection, messages...) })
}

// traits returns the combinations of names that each identify m. One would not do, because a retry can give a held
// message another key or entity, and its handler can be renamed.
func (m Message) traits() []Message {
	topic, entity, key := Field(m.Topic), Field(m.Entity), Field(m.Key)
	byKey := Message{ID: m.ID, Topic: topic, Key: key}
	if entity == "" {
		return []Message{byKey, {Handler: Field(m.Handler), Key: key}}
	}
	return []Message{byKey, {Entity: entity, Key: key}, {ID: m.ID, Topic: topic, Entity: entity}}
}

// ErasedKey returns the hash that entries have in place of an erased message's key. With it, an operator who knows the
// key can still learn that its message was erased, and not processed.
func ErasedKey(key string) string {
	return fmt.Sprintf("erased:%.8x", sha256.Sum256([]byte(Field(key))))
}

// Forget removes the entities and keys of erased messages from all entries, because both come from the payload or the
// metadata: see [ErasedKey].
func (tx Tx) Forget(ctx context.Context, erased []Message) error {
	isErased := map[Message]bool{}
	for _, m := range erased {
		bare := Message{Handler: m.Handler, Key: m.Key} // The entry of a settled call has only these names.
		for _, trait := range slices.Concat(m.traits(), m.narrowed().traits(), bare.traits()) {
			isErased[trait] = true
		}
	}
	mustForget := func(m Message) bool {
		return slices.ContainsFunc(m.traits(), func(trait Message) bool { return isErased[trait] })
	}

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
					messages[i].Entity, messages[i].Key = "", ErasedKey(m.Key)
					// The summary of a correction has the key too.
					summary = strings.Replace(summary, ", key "+Field(m.Key)+":", ":", 1)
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
