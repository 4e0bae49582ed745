package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// selection says which dead letters a command is for. An empty list excludes none.
type selection struct {
	// A dead letter must have one value of each of these lists.
	names    []string // IDs and UUIDs
	entities []string
	fields   map[string][]string

	errorParts []string // Its error must contain them all.

	// cut has the values that may have been copied from a cut cell of list. A real value can contain an ellipsis too, so
	// one leaves this list when a dead letter has it.
	cut []string
}

func (s *selection) hasSelection() bool {
	return len(s.names)+len(s.entities)+len(s.fields)+len(s.errorParts) > 0
}

func (s *selection) selects(letter broker.DeadLetter) bool {
	e := entryOf(letter)
	s.cut = slices.DeleteFunc(s.cut, func(value string) bool {
		return slices.Contains([]string{e.ID, e.UUID, e.Key, e.Handler}, value) || strings.Contains(e.Reason, value)
	})
	for field, values := range s.fields {
		if !slices.Contains(values, e.Metadata[field]) {
			return false
		}
	}
	hasName := len(s.names) == 0 || slices.Contains(s.names, e.ID) || slices.Contains(s.names, e.UUID)
	hasEntity := len(s.entities) == 0 || slices.Contains(s.entities, e.Key)
	lacksPart := slices.ContainsFunc(s.errorParts, func(part string) bool { return !strings.Contains(e.Reason, part) })
	return hasName && hasEntity && !lacksPart
}

func (s *selection) findCutValues() {
	values := slices.Concat(s.names, s.entities, s.fields[envelope.PoisonedHandler], s.errorParts)
	s.cut = slices.DeleteFunc(values, func(value string) bool { return !strings.Contains(value, "…") })
}

// explainCut returns "" unless a value seems to be cut. Call it after all dead letters have been read.
func (s *selection) explainCut() string {
	if len(s.cut) == 0 {
		return ""
	}
	return fmt.Sprintf(`no dead letter has %s; list cuts long values at "…", and poisoned show ID prints them whole`,
		text.Quote(s.cut[0]))
}
