//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

const longWindow = 5 * time.Second

// BenchmarkSingle compares the ways to run one transaction per message, on Kafka and PostgreSQL. Run it with
// -benchtime 1x. docs/reference/performance.md describes each row.
func BenchmarkSingle(b *testing.B) {
	type setup struct {
		name, against string
		config        workload.Config
	}
	compare := func(b *testing.B, from *topic, distance time.Duration, setups ...setup) {
		contenders := make([]contender, len(setups))
		for i, s := range setups {
			s.config.Distance = distance
			contenders[i] = contender{s.name, s.against, consuming(b, from, s.config, scaled(b, longWindow))}
		}
		compareRates(b, rounds(b), contenders...)
	}
	setups := []setup{
		{"plain-pipelined", "plain", workload.Config{Mode: workload.Plain, Pipelined: true}},
		{"default", "plain", workload.Config{}},
		{"ordered", "plain", workload.Config{KeepOrder: true}},
		{"plain", "", workload.Config{Mode: workload.Plain}},
		{"pipelined", "plain", workload.Config{Pipelined: true}},
		{"pipelined-ordered", "plain", workload.Config{Pipelined: true, KeepOrder: true}},
		{"chained", "plain", workload.Config{Pipelined: true, Chained: true}},
		{"chained-ordered", "plain", workload.Config{Pipelined: true, Chained: true, KeepOrder: true}},
	}
	b.Run("distant", func(b *testing.B) { // With more partitions, the processors would be the limit and not the distance.
		compare(b, newKafkaTopic(b, 4).fill(&workload.Stream{}, scaled(b, 20_000)), time.Millisecond, setups...)
	})
	b.Run("loopback", func(b *testing.B) {
		compare(b, newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 80_000)), 0, setups...)
	})
	b.Run("release", func(b *testing.B) {
		compare(b, newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 80_000)), 0,
			setup{"pipelined", "baseline", workload.Config{Pipelined: true}},
			setup{"baseline", "", workload.Config{Baseline: true}},
			setup{"chained", "baseline", workload.Config{Pipelined: true, Chained: true}},
		)
	})
}
