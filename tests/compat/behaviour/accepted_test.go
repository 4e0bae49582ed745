package behaviour_test

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// difference is a change of behaviour that is intended. It is accepted only in upgrades whose changelog has the quote.
type difference struct {
	cases  string // a regular expression for "set-up,broker,message,handler", or for the name of a row of outcomes
	change string // one for "outcome before -> outcome after", or for a row's "bound before -> bound after"
	quote  string
}

var accepted []difference

func isAccepted(c fmt.Stringer, change, changelog string) bool {
	matches := func(pattern, text string) bool { return regexp.MustCompile("^(" + pattern + ")$").MatchString(text) }
	return slices.ContainsFunc(accepted, func(d difference) bool {
		return matches(d.cases, c.String()) && matches(d.change, change) && strings.Contains(changelog, d.quote)
	})
}

// changelogSince returns the sections above the release's, in one line. A commit cannot name itself, so a release's own
// changelog has no such section, and announces nothing.
func changelogSince(t *testing.T, root string, release baseline.Release) string {
	newer := regexp.MustCompile(`(?s)^.*\n## [^\n]*` + string(release)).FindString(manual.Read(t, root+"/CHANGELOG.md"))
	return strings.Join(strings.Fields(newer), " ")
}

func TestAcceptedDifferencesQuoteTheChangelog(t *testing.T) {
	changelog := changelogSince(t, "../../..", baseline.Latest(2)[0])
	for _, d := range accepted {
		assert.True(t, d.quote != "" && strings.Contains(changelog, d.quote), "no compared upgrade announces %q", d.quote)
	}
}
