//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkSingle compares the ways to run one transaction per message with hand-written deduplication, on Kafka and
// PostgreSQL. Run it with -benchtime 1x. docs/reference/performance.md describes each row.
func BenchmarkSingle(b *testing.B) {
	const handWritten = "hand-written"
	for _, place := range []struct {
		name                string
		distance            time.Duration
		partitions, backlog int
	}{
		{"distant", time.Millisecond, 4, 2000}, // With more partitions, the processors would be the limit.
		{"loopback", 0, shards, 10_000},
	} {
		setups := func(b *testing.B) func(name, against string, config workload.Config) contender {
			from := kafkaBacklog(b, place.partitions, place.backlog)
			return func(name, against string, config workload.Config) contender {
				config.Distance = place.distance
				return contender{name, against, draining(b, from, config)}
			}
		}
		b.Run(place.name, func(b *testing.B) {
			setup := setups(b)
			compareRates(b, headlineRounds(b),
				setup("unprotected", handWritten, workload.Config{Mode: workload.Plain}),
				setup("middleware-pgx", handWritten, workload.Config{Mode: workload.Middleware}),
				setup("middleware", handWritten, workload.Config{Mode: workload.Middleware, Pipelined: true}),
				setup(handWritten, "", workload.Config{Mode: workload.HandWritten}),
				setup("plugin", handWritten, workload.Config{Pipelined: true}),
				setup("plugin-pgx", handWritten, workload.Config{}),
				setup("chained", handWritten, workload.Config{Pipelined: true, Chained: true}),
			)
		})
		b.Run("ordered-"+place.name, func(b *testing.B) {
			setup := setups(b)
			compareRates(b, rounds(b),
				setup("unordered", "", workload.Config{Pipelined: true}),
				setup("ordered", "unordered", workload.Config{Pipelined: true, KeepOrder: true}),
			)
		})
	}
}

// BenchmarkMiddlewareOnMariaDB compares NewDeduplication with a handler that inserts its key itself.
func BenchmarkMiddlewareOnMariaDB(b *testing.B) {
	from := kafkaBacklog(b, shards, 10_000)
	compareRates(b, rounds(b),
		contender{"hand-written", "", draining(b, from, workload.Config{Mode: workload.HandWritten, MariaDB: true})},
		contender{"middleware", "hand-written", draining(b, from, workload.Config{Mode: workload.Middleware, MariaDB: true})},
	)
}
