// Package model_test looks for a way to break what this module promises: it goes through
// every order in which two instances, a broker and a database can take their steps, and
// through crashes, lost answers and failures at each of them.
//
// README.md has the rules that instances follow. [TestRules] shows that no order breaks a
// promise if they do, and finds the shortest one that does if they follow a weaker rule:
//
//	go test -v -run TestRules/rule_3 ./tests/model
//
// There are two models: inputs is the way of events into effects, outputs the way of what
// handlers publish. Both are written down as states and steps, and explore does the rest.
// The other tests check on real servers what the models take for granted.
//
// With TEST_LONG=1 more goes wrong in each run: minutes, and gigabytes.
package model_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
)

// promise is what users rely on.
type promise string

const (
	effectOnce    promise = "each event has its effect at most once"
	effectOrder   promise = "the effects of an entity have the order of its events"
	noneForgotten promise = "no event is forgotten"
	noOutputLost  promise = "no output is lost"
	outputOrder   promise = "the outputs of a key reach the broker in order"
	allEnds       promise = "nothing waits for ever"
	promptAck     promise = "no ack waits for the claim of a later message"

	// noLateCopy can't be promised, since the answer of a broker may be lost.
	noLateCopy promise = "no copy of an output comes after its successor"
)

// run is one exploration: what is delivered, and by which rules.
type run struct {
	name   string
	model  interface{ explore(long bool) result }
	breaks promise // nothing if the rules suffice
}

// What inputs.delivered and outputs.shards may say.
const (
	copies = "X1 X2 X1 X3"
	gap    = "X2 X1 X3"
)

var twoShards = []string{"K1", "K2"}

// rules are those of README.md, by their numbers.
var rules = [][]run{
	1: {
		{"as recommended", inputs{}, ""},
		{"as recommended, copies", inputs{delivered: copies}, ""},
		{"as recommended, two entities", inputs{delivered: "X1 Y1 X2"}, ""},
		{"as recommended, groups", inputs{group: 3}, ""},
		{"as recommended, groups and copies", inputs{group: 2, delivered: copies}, ""},
		{"nobody looks for held messages", inputs{instead: neverLooks}, effectOrder},
		{"combined claim", inputs{combined: true, delivered: copies}, ""},
		{"combined claim, between groups", inputs{combined: true, group: 2}, ""},
		{"combined claim, a sequence", inputs{combined: true, sequence: true, nextPasses: true, delivered: "X2 X1 X1"}, ""},
		{"combined claim, and the guard writes for a duplicate", inputs{combined: true, sequence: true, delivered: "X1 X1", instead: guardsDuplicates}, noneForgotten},
		{"combined claim, and the guard writes for a blocked event", inputs{combined: true, instead: guardsBlocked}, noneForgotten},
		{"the statement that claims a group looks", inputs{instead: looksWithClaims, group: 2}, effectOrder},
		{"after a rollback nobody looks again", inputs{instead: looksOnce, group: 2}, effectOrder},
		{"looks only if needed", inputs{instead: looksIfNeeded, group: 2}, ""},
		{"looks only if needed, but not after a duplicate", inputs{instead: looksLessAfterCopy}, effectOrder},
		{"looks only if needed, but not when the shard comes back", inputs{instead: looksLessOnReturn}, effectOrder},
	},
	2: {
		{"held without a look at the claim", inputs{instead: holdsBlindly}, effectOnce},
		{"held without a claim", inputs{instead: holdsUnclaimed}, effectOnce},
		{"claimed in one transaction, held in the next", inputs{instead: holdsLater}, noneForgotten},
	},
	3: {
		{"as recommended, groups", inputs{group: 2, retryGroup: 2}, ""},
		{"as recommended, a sequence", inputs{sequence: true, delivered: gap, group: 2, retryGroup: 2}, ""},
		{"as recommended, a sequence whose next event passes", inputs{sequence: true, nextPasses: true, delivered: gap, group: 2}, ""},
		{"locked messages are skipped", inputs{instead: skipsLocked}, effectOrder},
		{"deleted before the handler runs", inputs{instead: deletesFirst}, noneForgotten},
		{"a sequence in the order of arrival", inputs{sequence: true, nextPasses: true, delivered: gap, instead: triesByArrival}, allEnds},
	},
	4: {
		{"as recommended", inputs{retention: true, delivered: "X1 X2"}, ""},
		{"as recommended, groups", inputs{retention: true, delivered: "X1 X2", group: 2}, ""},
		{"as recommended, sent again", inputs{retention: true, sentAgain: true, delivered: "X1 X1"}, ""},
		{"age is checked before the transaction", inputs{retention: true, delivered: "X1 X2", instead: asksAgeFirst}, effectOnce},
		{"age is checked again for held messages", inputs{retention: true, delivered: "X1 X2", instead: asksAgeAgain}, allEnds},
		{"what is too old is tried again by itself", inputs{retention: true, delivered: "X1 X2", instead: triesTooOld}, effectOnce},
		{"the key of a held event is deleted", inputs{retention: true, sentAgain: true, delivered: "X1 X1", instead: deletesHeldKeys}, effectOnce},
		{"the key of a held event is not renewed", inputs{retention: true, sentAgain: true, delivered: "X1 X1", instead: keepsKeyTime}, effectOnce},
	},
	5: {
		{"as recommended", outputs{}, ""},
		{"as recommended, two shards", outputs{shards: twoShards}, ""},
		{"as recommended, handlers with nothing in common", outputs{shards: twoShards, apart: true}, ""},
		{"as recommended, refused for good", outputs{shards: []string{"K1 L1 K2"}, forGood: true}, ""},
		{"what an instance has published is deleted later", outputs{shards: twoShards, instead: deletesLater}, ""},
		{"always published right after the commit", outputs{instead: publishesAlways}, outputOrder},
		{"published if alone when the transaction began", outputs{shards: twoShards, instead: asksAtBegin}, outputOrder},
		{"stored before the handler's writes", outputs{shards: twoShards, instead: numbersAtBegin}, outputOrder},
		{"two of a key are sent at once", outputs{instead: sendsTogether}, outputOrder},
		{"the sender goes on with a key after an error", outputs{instead: goesOn}, outputOrder},
		{"what is refused is set aside", outputs{instead: setsAside}, outputOrder},
		{"the next input waits for a refused output", outputs{shards: []string{"K1 L1 K2"}, forGood: true, instead: insists}, allEnds},
		{"more than is promised", outputs{demandsMore: true}, noLateCopy},
	},
	6: {
		// On PostgreSQL now() is when the transaction began.
		{"ordered by now()", outputs{shards: twoShards, instead: numbersAtBegin}, outputOrder},
	},
	7: {
		{"as recommended", inputs{chained: true}, ""},
		{"as recommended, copies", inputs{chained: true, delivered: "X1 X1 X2"}, ""},
		{"as recommended, a sequence", inputs{chained: true, sequence: true, nextPasses: true, delivered: gap}, ""},
		{"as recommended, retention", inputs{chained: true, retention: true, delivered: "X1 X2"}, ""},
		{"the opening looks before the commit", inputs{chained: true, instead: opensBeforeCommit}, effectOrder},
		{"the opening is used after a failed commit", inputs{chained: true, instead: usesOpeningAfterFailure}, effectOrder},
		{"acknowledged when the commit is sent", inputs{chained: true, instead: acksWhenSent}, noneForgotten},
		{"the opening waits for its key", inputs{chained: true, instead: openingWaits}, promptAck},
		{"the client cancels the opening", inputs{chained: true, instead: cancelsOpening}, noneForgotten},
		{"an unused opening stays open", inputs{chained: true, delivered: "X1 X2", faults: inputFaults{moves: 1}, instead: keepsUnusedOpening}, allEnds},
		{"the session of a lost opening is not ended", inputs{chained: true, delivered: "X1 X2", instead: leavesOrphans}, allEnds},
	},
}

// larger is what README.md says, with more of everything.
var larger = []run{
	{"groups of two entities", inputs{delivered: "X1 X2 Y1 X3", group: 2, retryGroup: 2, faults: inputFaults{crashes: 2, moves: 2, failures: 2}}, ""},
	{"many faults", inputs{faults: inputFaults{crashes: 3, moves: 4, failures: 3, answers: 1}}, ""},
	{"a chain of two entities", inputs{chained: true, delivered: "X1 Y1 X1 X2", faults: inputFaults{crashes: 1, moves: 2, failures: 1, answers: 1}}, ""},
	{"three outputs of a key", outputs{shards: []string{"K1 K3", "K2"}, faults: outputFaults{crashes: 2, outages: 2, refusals: 1}}, ""},
}

// The rules suffice, and each weaker one breaks a promise.
func TestRules(t *testing.T) {
	t.Parallel()
	long := need.Long()
	test := func(name string, runs []run) {
		t.Run(name, func(t *testing.T) {
			for _, r := range runs {
				t.Run(r.name, func(t *testing.T) {
					t.Parallel()
					found := r.model.explore(long)
					var story strings.Builder
					for i, step := range found.steps {
						fmt.Fprintf(&story, "\n%2d. %s", i+1, step)
					}
					if found.broken != "" {
						fmt.Fprintf(&story, "\nBroken: %s.", found.broken)
					}
					t.Logf("%d states%s", found.states, &story)
					if found.broken != r.breaks {
						t.Errorf("breaks %q, want %q", found.broken, r.breaks)
					}
				})
			}
		})
	}
	for number, runs := range rules[1:] {
		test(fmt.Sprint("rule ", number+1), runs)
	}
	if long {
		test("larger", larger)
	}
}

func (m inputs) explore(long bool) result {
	if m.delivered == "" {
		m.delivered = "X1 X2 X3"
	}
	if m.faults == (inputFaults{}) {
		m.faults = inputFaults{crashes: 1, moves: 1, failures: 1, answers: 1}
		if long {
			m.faults = inputFaults{crashes: 1, moves: 2, failures: 2, answers: 1}
		}
	}
	return explore(m.prepare())
}

func (m outputs) explore(long bool) result {
	if m.shards == nil {
		m.shards = []string{"K1 K2"}
	}
	if m.faults == (outputFaults{}) {
		m.faults = outputFaults{crashes: 1, outages: 1, refusals: 1}
		if long {
			m.faults = outputFaults{crashes: 2, outages: 2, refusals: 1}
		}
	}
	return explore(m.prepare())
}
