package behaviour_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/tests/behaviour/scenario"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// difference is a change of behaviour that is intended. It is accepted only in upgrades whose changelog has the quote.
type difference struct {
	cases  string // a regular expression for "set-up,broker,message,handler"
	change string // one for "outcome before -> outcome after"
	quote  string
}

var accepted = []difference{
	// Since 31e430e.
	{
		cases:  `(earlier-middleware|excepted),(quorum|classic),.*,hangs`,
		change: `missing; next missing -> dead-lettered; next applied`,
		quote:  "A timeout outside the transaction counts as a delivery again",
	},
	{
		cases:  `(second-router|only-permanent),(quorum|classic),.*,(fails|violates)`,
		change: `missing; next missing -> dead-lettered; next applied`,
		quote:  "A message's own failure counts as a delivery again",
	},
	{
		cases:  `.*,(by-recipe|by-requeuer|moved-back),copies-unread`,
		change: `applied; next applied; outputs wait -> applied; next applied; no output`,
		quote:  "An output that copies a requeued message's metadata loses the four `_poisoned` fields, and needs no reader",
	},
	{
		cases:  `breaker-return-errors,.*,(fails|violates|hangs)`,
		change: `missing; next missing -> poisoned; next applied`,
		quote:  "a message that keeps failing behind a circuit breaker is poisoned in its third delivery",
	},
	{
		cases:  `timeout-first-return-errors,.*,hangs`,
		change: `missing; next missing -> poisoned; next applied`,
		quote:  "a message that always hangs is poisoned even if `Timeout` comes before `Retry`",
	},
}

func isAccepted(c scenario.Case, change, changelog string) bool {
	matches := func(pattern, text string) bool { return regexp.MustCompile("^(" + pattern + ")$").MatchString(text) }
	return slices.ContainsFunc(accepted, func(d difference) bool {
		return matches(d.cases, c.String()) && matches(d.change, change) && strings.Contains(changelog, d.quote)
	})
}

// changelogSince returns the sections above the release's, in one line. A release's own changelog calls it "Unreleased",
// so nothing is announced if there is no such section.
func changelogSince(t *testing.T, root string, release baseline.Release) string {
	newer := regexp.MustCompile(`(?s)^.*\n## [^\n]*` + string(release)).FindString(manual.Read(t, root+"/CHANGELOG.md"))
	return strings.Join(strings.Fields(newer), " ")
}

func TestAcceptedDifferencesQuoteTheChangelog(t *testing.T) {
	changelog := changelogSince(t, "../..", baseline.Latest(2)[0])
	for _, d := range accepted {
		assert.True(t, d.quote != "" && strings.Contains(changelog, d.quote), "no compared upgrade announces %q", d.quote)
	}
}
