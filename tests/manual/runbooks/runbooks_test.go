// Package runbooks_test follows the manual's remedy for each reason why a message is held, from an order's id to the
// effect, with the service and the program held in processes of their own. It also follows the steps for incidents under
// the plain middlewares, on real brokers.
//
// By default it runs on PostgreSQL. TEST_LONG=1 adds the other databases, all ordering options for corrections, and each
// incident's other broker.
package runbooks_test

import (
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// runbook is one way into a reason, and the way out.
type runbook struct {
	reason   deduplicator.Reason
	name     string
	settings settings
	cause    func(s *shop)
	remedy   func(s *shop, id string)

	effects, givenUp string
}

func sending(payloads ...string) func(*shop) {
	return func(s *shop) {
		for i, payload := range payloads {
			s.send(i+1, payload)
		}
	}
}

func sendingWith(field, value string) func(*shop) {
	return func(s *shop) { s.send(1, "paid", field, value) }
}

func acting(action string) func(*shop, string) {
	return func(s *shop, id string) { s.act(action, id) }
}

func fixing(action string, flags ...string) func(*shop, string) {
	return func(s *shop, id string) {
		s.deployFix()
		s.act(action, id, flags...)
	}
}

var (
	rejectStale = settings{Ordering: "RejectStale"}
	keepOrder   = settings{Ordering: "KeepOrder"}
	sequence    = settings{Ordering: "Sequence"}
)

var runbooks = []runbook{{
	reason: deduplicator.Crashing, name: "the handler is fixed",
	cause: sending("crashes"), remedy: fixing("retry"), effects: "crashes",
}, {
	reason: deduplicator.Failed, name: "the cause is fixed", settings: rejectStale,
	cause: sending("fails"), remedy: func(s *shop, _ string) { s.deployFix() }, effects: "fails",
}, {
	reason: deduplicator.Failed, name: "no attempt is left", settings: settings{MaxAttempts: 1},
	cause: sending("fails"), remedy: fixing("retry"), effects: "fails",
}, {
	reason: deduplicator.Behind, name: "the earlier event is repaired", settings: keepOrder,
	cause:   sending("malformed", "shipped"),
	remedy:  func(s *shop, _ string) { fixing("retry")(s, s.find(deduplicator.Permanent)) },
	effects: "malformed, shipped",
}, {
	reason: deduplicator.Missing, name: "the previous event is lost", settings: sequence,
	cause: sendingWith("number", "2"), remedy: acting("skip"), effects: "paid",
}, {
	reason: deduplicator.Missing, name: "the number is wrong", settings: sequence,
	cause:   func(s *shop) { s.send(9, "misnumbered") },
	remedy:  func(s *shop, id string) { s.act("drop", id); s.send(1, "paid") },
	effects: "paid", givenUp: "misnumbered",
}, {
	reason: deduplicator.Permanent, name: "the code is fixed", settings: rejectStale,
	cause: sending("malformed"), remedy: fixing("retry"), effects: "malformed",
}, {
	reason: deduplicator.Permanent, name: "the message is given up", settings: sequence,
	cause: sending("malformed", "shipped"), remedy: acting("skip"), effects: "shipped", givenUp: "malformed",
}, {
	reason: deduplicator.Permanent, name: "the payload is corrected", settings: keepOrder,
	cause:   sending("malformed", "shipped"),
	remedy:  func(s *shop, _ string) { s.send(1, "paid"); s.act("correct", s.find(deduplicator.Conflict)) },
	effects: "paid, shipped", givenUp: "malformed",
}, {
	reason: deduplicator.Permanent, name: "the version is corrected", settings: rejectStale,
	cause: sendingWith("number", "one"), remedy: func(s *shop, _ string) { s.send(1, "paid") }, effects: "paid",
}, {
	reason: deduplicator.Unknown, name: "the call took effect", settings: settings{Ledger: true},
	cause: sending("paid"), remedy: fixing("settle", "--happened", "--result", `"first call"`), effects: "first call",
}, {
	reason: deduplicator.Unknown, name: "the call had no effect", settings: settings{Ledger: true},
	cause: sending("paid"), remedy: fixing("settle", "--not-happened"), effects: "second call",
}, {
	reason: deduplicator.Unknown, name: "the handler has committed",
	cause:   sending("commits"),
	remedy:  func(s *shop, id string) { testdb.Exec(s, s.db, "DELETE FROM effects"); fixing("retry")(s, id) },
	effects: "commits",
}, {
	reason: deduplicator.NoKey, name: "the function gets a fallback",
	cause: sendingWith("event_id", ""), remedy: fixing("retry"), effects: "paid",
}, {
	reason: deduplicator.NoEntity, name: "the function gets a fallback", settings: keepOrder,
	cause: sendingWith("order_id", ""), remedy: fixing("retry"), effects: "paid",
}, {
	reason: deduplicator.Conflict, name: "it corrects a held message", settings: sequence,
	cause:  func(s *shop) { sending("malformed", "shipped")(s); s.send(1, "paid") },
	remedy: acting("correct"), effects: "paid, shipped", givenUp: "malformed",
}, {
	reason: deduplicator.Conflict, name: "it is another event",
	cause:   func(s *shop) { s.send(1, "paid"); s.send(2, "shipped", "event_id", "e1") },
	remedy:  func(s *shop, id string) { s.send(2, "shipped"); s.act("skip", id) },
	effects: "paid, shipped", givenUp: "shipped",
}, {
	reason: deduplicator.TooOld, name: "it was never processed",
	cause: sendingWith(ordering.PublishedAtMetadata, "2020-01-01T00:00:00Z"), remedy: acting("retry"), effects: "paid",
}, {
	reason: deduplicator.TooOld, name: "it may have been processed",
	cause: sendingWith(ordering.PublishedAtMetadata, ""), remedy: acting("skip"), givenUp: "paid",
}}

// commandsInManual returns the commands of held in a reason's remedy.
func commandsInManual(t *testing.T, reason deduplicator.Reason) (commands []string) {
	t.Helper()
	page := string(testdb.Must(os.ReadFile("../../../docs/plugin/troubleshooting.md"))(t))
	row := regexp.MustCompile("(?m)^\\|[^|\n]*`" + string(reason) + "`(?:[^|\n]*\\|){3}(.*)$").FindStringSubmatch(page)
	if row == nil {
		t.Fatalf("troubleshooting.md has no remedy for %s", reason)
	}
	for _, command := range regexp.MustCompile("`held ([a-z]+)").FindAllStringSubmatch(row[1], -1) {
		commands = append(commands, command[1])
	}
	return commands
}

func TestEveryReasonHasARunbook(t *testing.T) {
	for _, stored := range heldstore.Reasons() {
		reason := deduplicator.Reason(stored)
		assert.NotEmpty(t, commandsInManual(t, reason), "the remedy for %s names no command", reason)
		assert.True(t, slices.ContainsFunc(runbooks, func(r runbook) bool { return r.reason == reason }),
			"no runbook follows the remedy for %s", reason)
	}
}

func TestRunbooksLeadToTheirEnd(t *testing.T) {
	t.Parallel()
	programs := build(t)
	for _, book := range runbooks {
		t.Run(string(book.reason)+"/"+book.name, func(t *testing.T) {
			t.Parallel()
			drivers := testdb.Servers
			if book.settings.Ledger { // On SQLite a ledger has its own file, which held cannot see.
				drivers = testdb.Remote
			}
			testdb.On(t, some(drivers...), func(t *testing.T, database *testdb.Database) {
				s := newShop(t, programs, database, book.settings)
				book.cause(s)
				testdb.Await(t, s.db, 1, "SELECT COUNT(*) FROM held_messages WHERE reason = '"+string(book.reason)+"'")
				book.remedy(s, s.find(book.reason))
				s.awaitEffectsAndGivenUp(book.effects, book.givenUp)
				assert.Subset(t, commandsInManual(t, book.reason), s.actions, "the manual's remedy lacks a command")
			})
		})
	}
}
