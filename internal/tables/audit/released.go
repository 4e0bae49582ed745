package audit

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Released are the messages that a skip has let run, because it has given up their missing predecessors instead. Their
// entry names them, but does not count them as skipped. They are listed at the end of its summary, in words, so that a
// reader who knows only the columns sees the truth too.
type Released struct {
	Count int
	IDs   []int64 // up to MaxNamed
}

const releasedWords = "; not skipped, but released to run: "

var releasedSuffix = regexp.MustCompile(releasedWords + `(\d+) \(no\. ([\d ]*)\)$`)

// CutReleased splits an entry's summary into the operator's selection and the released messages.
func CutReleased(summary string) (selection string, released Released) {
	found := releasedSuffix.FindStringSubmatch(summary)
	if found == nil {
		return summary, released
	}
	released.Count, _ = strconv.Atoi(found[1]) // The pattern matches only digits.
	for digits := range strings.FieldsSeq(found[2]) {
		id, _ := strconv.ParseInt(digits, 10, 64)
		released.IDs = append(released.IDs, id)
	}
	return strings.TrimSuffix(summary, found[0]), released
}

// Release records that some of the messages which the work of [Entry.Change] counts as changed are [Released].
func (tx Tx) Release(ctx context.Context, ids []int64) error {
	if len(ids) == 0 {
		return nil
	}
	err := tx.rewrite(ctx, tx.EntryID, func(selection string) string {
		summary, messages := Parse(selection)
		summary, released := CutReleased(summary)
		all := append(released.IDs, slices.Sorted(slices.Values(ids))...)
		listed := strings.Trim(fmt.Sprint(all[:min(len(all), MaxNamed)]), "[]")
		return Selection(fmt.Sprintf("%s%s%d (no. %s)", summary, releasedWords, released.Count+len(ids), listed), messages...)
	})
	if err != nil {
		return err
	}
	return tx.Write(ctx, "UPDATE {actions} SET messages = messages - ? WHERE id = ?", len(ids), tx.EntryID)
}
