// Package behaviour_test checks that an upgrade changes nothing about a message's fate that the changelog does not announce.
// It also checks the README's table of outcomes.
package behaviour_test

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

func TestUpgradeChangesOnlyWhatIsAnnounced(t *testing.T) {
	servers, source, cases := connect(t), readSource(t), allCases()
	c := comparison{servers: servers, before: source.buildOnRelease(t), after: source.buildOnCheckout(t), announced: changelog(t)}
	for _, name := range slices.Sorted(maps.Keys(cases)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c.check(t, cases[name])
		})
	}
}

type comparison struct {
	servers       *servers
	before, after program
	announced     string // the changelog between them
}

// timeouts are those of a case's runs. The library itself judges a timeout by where the time went, so a starved machine
// can change an outcome. A difference therefore has to show again when everything has more time.
var timeouts = []time.Duration{500 * time.Millisecond, 2 * time.Second}

func (c comparison) check(t *testing.T, tried scenario.Case) {
	for _, timeout := range timeouts {
		awaitBefore, awaitAfter := c.servers.start(t, c.before, tried, timeout), c.servers.start(t, c.after, tried, timeout)
		before, after := awaitBefore(), awaitAfter()
		if before == after && !strings.HasPrefix(before, scenario.Aborted) {
			t.Logf("%s: same: %s", tried, before)
			return
		}
		change := before + " -> " + after
		if isAccepted(tried, change, c.announced) {
			t.Logf("%s: announced: %s", tried, change)
			return
		}
		t.Logf("%s: differs at a timeout of %v: %s", tried, timeout, change)
	}
	t.Error("restore the behaviour, or announce the change in CHANGELOG.md and accept it in accepted_test.go")
}
