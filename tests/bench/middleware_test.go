//go:build unix

package bench_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkMiddleware compares NewDeduplication with a handler that inserts its key itself. Both read 16 partitions
// with Watermill's own Kafka client, and write the same tables.
func BenchmarkMiddleware(b *testing.B) {
	for _, database := range []string{"postgres", "mariadb"} {
		b.Run(database, func(b *testing.B) {
			from := newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 40_000))
			rate := func(mode workload.Mode) func() float64 {
				return consuming(b, from, workload.Config{Mode: mode, MariaDB: database == "mariadb"}, shortWindow)
			}
			compareRates(b, rounds(b),
				contender{"hand-written", "", rate(workload.HandWritten)},
				contender{"middleware", "hand-written", rate(workload.Middleware)},
			)
		})
	}
}
