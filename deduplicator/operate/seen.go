package operate

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
)

// seen has the time at which each message that an operator has chosen was held, in milliseconds since 1970, by its id.
// It keeps an action from changing another message that has got the same id since: see [heldstore.Identity].
// For outputs it has the stamp of each number.
type seen map[int64]int64

func seenIdentities(messages []heldstore.Identity) seen {
	s := seen{}
	for _, m := range messages {
		s[m.ID] = when(m.HeldAt).UnixMilli()
	}
	return s
}

func seenMessages(messages ...Message) seen {
	s := seen{}
	for _, m := range messages {
		s[m.ID] = m.HeldAt.UnixMilli()
	}
	return s
}

// isAnother reports whether the operator has seen a different message with this id.
func (s seen) isAnother(id int64, heldAt time.Time) bool {
	millis, isSeen := s[id]
	return isSeen && millis != heldAt.UnixMilli()
}

// String returns the value of the form field seen: pairs such as 17.1700000000000, separated by spaces.
func (s seen) String() string {
	var pairs []string
	for _, id := range slices.Sorted(maps.Keys(s)) {
		pairs = append(pairs, fmt.Sprintf("%d.%d", id, s[id]))
	}
	return strings.Join(pairs, " ")
}

// parseSeen is the inverse of [seen.String]. It returns errRequest.
func parseSeen(text string) (seen, error) {
	s := seen{}
	for pair := range strings.FieldsSeq(text) {
		idText, millisText, _ := strings.Cut(pair, ".")
		id, err := parseID(idText)
		if err != nil {
			return nil, err
		}
		s[id], err = strconv.ParseInt(millisText, 10, 64)
		if err != nil {
			return nil, fmt.Errorf("%w: %.50q is not an id and a time; reload the page", errRequest, pair)
		}
	}
	return s, nil
}
