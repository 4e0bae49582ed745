//go:build unix

package bench_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkInputs compares the README's set-up with the hand-written workers on other events and handlers than those of
// the headline. Each case changes one condition, on both sides.
func BenchmarkInputs(b *testing.B) {
	for _, c := range []struct {
		name   string
		change func(*workload.Config)
		events int // in a turn
	}{
		{"string-ids", func(c *workload.Config) { c.StringIDs = true }, 1000},
		{"64-kB", func(c *workload.Config) { c.EventBytes = 64_000 }, 300},
		{"five-statements", func(c *workload.Config) { c.Statements = 5 }, 600},
		{"output", func(c *workload.Config) { c.Output = true }, 1000},
	} {
		library, workers := readme, readmeByWorkers
		c.change(&library)
		c.change(&workers)
		for _, column := range []headlineColumn{localColumn, distantColumn} {
			column.events = c.events
			b.Run(c.name+"-"+column.name, func(b *testing.B) {
				column.turns(onKafka, sideRounds).compare(b, column.entrant("baseline", workers), column.entrant("library", library))
			})
		}
	}
}
