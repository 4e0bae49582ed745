package behaviour_test

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// row is a line of the README's table of outcomes.
type row struct {
	scenario.Workload
	bound bound
}

func (r row) String() string {
	n := r.Messages
	return fmt.Sprintf("%s,%d healthy,%d %s,%d %s", r.SetUp, n.Healthy, n.Delayed, r.Passing, n.Bad, r.Lasting)
}

// bound is how many failed calls the bad messages may have before they are set aside.
type bound struct {
	calls int
	scope string // "each" or "in all"
}

func (b bound) String() string { return fmt.Sprint(b.calls, " ", b.scope) }

func (b bound) isExceededBy(tally scenario.Tally) bool {
	if b.scope == "each" {
		return tally.MostFailedCalls > b.calls
	}
	return tally.FailedCalls > b.calls
}

var (
	tableHead = regexp.MustCompile(`(?m)^\| Set-up \| Healthy \|.*\n.*\n((?:\|.*\n)+)`)
	tableRow  = regexp.MustCompile(`^\| ([\w ]+) \| (\d+) \| (\d+) \| ([\w ]+) \| (\d+) \| ([\w ]+) \| (\d+) (each|in all) \|\n$`)

	passingFaults = []scenario.Fault{
		"none", scenario.Lock, scenario.Deadlock, scenario.DatabaseOutage, scenario.LateParent, scenario.SharedRow,
	}
	lastingFaults = []scenario.Fault{scenario.Hang, scenario.HangWithRow, scenario.Error, scenario.NoParent}
)

func readTable(t *testing.T, dir string) (rows []row) {
	table := tableHead.FindStringSubmatch(manual.Read(t, dir+"/README.md"))
	require.NotNil(t, table, "the README has no table of outcomes")
	for line := range strings.Lines(table[1]) {
		cells := tableRow.FindStringSubmatch(line)
		require.NotNil(t, cells, "cannot read the row %s", line)
		number := func(i int) int { return must(strconv.Atoi(cells[i]))(t) }
		r := row{bound: bound{calls: number(7), scope: cells[8]}, Workload: scenario.Workload{
			SetUp: cells[1], Passing: scenario.Fault(cells[4]), Lasting: scenario.Fault(cells[6]),
			Messages: scenario.Counts{Healthy: number(2), Delayed: number(3), Bad: number(5)},
		}}
		require.Contains(t, passingFaults, r.Passing)
		require.Contains(t, lastingFaults, r.Lasting)
		require.Equal(t, r.Passing == scenario.SharedRow, r.Lasting == scenario.HangWithRow, "these two faults go together")
		rows = append(rows, r)
	}
	return rows
}

// unannounced returns the rows that have gone or have another bound, unless accepted_test.go accepts that.
func unannounced(before, after []row, changelog string) (changes []string) {
	for _, old := range before {
		now := "removed"
		if i := slices.IndexFunc(after, func(r row) bool { return r.Workload == old.Workload }); i >= 0 {
			now = after[i].bound.String()
		}
		if change := old.bound.String() + " -> " + now; now != old.bound.String() && !isAccepted(old, change, changelog) {
			changes = append(changes, old.String()+": "+change)
		}
	}
	return changes
}

func TestChangedRowsOfTheTableAreAnnounced(t *testing.T) {
	released, rows := readTable(t, baseline.Last.SharedCheckout(t)+"/tests/compat/behaviour"), readTable(t, ".")
	assert.Empty(t, unannounced(released, rows, changelog(t)),
		"restore these rows, or announce the change in CHANGELOG.md and accept it in accepted_test.go")

	edited := slices.Clone(rows[1:])
	edited[0].bound.calls++
	assert.Len(t, unannounced(rows, edited, ""), 2, "a removed row and a looser bound must be noticed")
}
