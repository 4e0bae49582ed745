package behaviour_test

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// difference is a change of behaviour that is intended. It is accepted only if the changelog has the quote.
type difference struct {
	cases  string // a regular expression for "set-up,broker,message,handler", or for the name of a row of outcomes
	change string // one for "outcome before -> outcome after", or for a row's "bound before -> bound after"
	quote  string
}

var accepted = []difference{{
	cases:  `middlewares,\d+ healthy,(\d+ lock,\d+ hang|2 shared row,4 hang with the shared row)`,
	change: "2 each -> 3 each",
	quote:  "a handler that hangs after its message has waited for a lock gets one more attempt",
}}

func isAccepted(c fmt.Stringer, change, changelog string) bool {
	matches := func(pattern, text string) bool { return regexp.MustCompile("^(" + pattern + ")$").MatchString(text) }
	return slices.ContainsFunc(accepted, func(d difference) bool {
		return matches(d.cases, c.String()) && matches(d.change, change) && strings.Contains(changelog, d.quote)
	})
}

// changelog returns the changes since the last release, in one line.
func changelog(t *testing.T) string {
	return strings.Join(strings.Fields(manual.Read(t, "../../../CHANGELOG.md")), " ")
}

func TestAcceptedDifferencesQuoteTheChangelog(t *testing.T) {
	announced := changelog(t)
	for _, d := range accepted {
		assert.True(t, d.quote != "" && strings.Contains(announced, d.quote), "the changelog lacks %q", d.quote)
	}
}
