//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// place says how far away the database is, and which backlog lasts a few seconds there.
type place struct {
	name                string
	distance            time.Duration
	partitions, backlog int
}

var places = []place{
	{"distant", time.Millisecond, 4, 2000}, // With more partitions, the processors would be the limit.
	{"loopback", 0, shards, 10_000},
}

// BenchmarkSingle compares the ways to run one transaction per message with hand-written deduplication, on Kafka and
// PostgreSQL. Run it with -benchtime 1x. README.md describes each row.
func BenchmarkSingle(b *testing.B) {
	const handWritten = "hand-written"
	for _, place := range places {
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

// BenchmarkAllThree compares deduplication, stale rejection and partitioning with a hand-written key insert and version
// check.
func BenchmarkAllThree(b *testing.B) {
	for _, place := range places {
		b.Run(place.name, func(b *testing.B) {
			from := kafkaBacklog(b, place.partitions, place.backlog/2)
			setup := func(name, against string, config workload.Config) contender {
				config.Distance = place.distance
				return contender{name, against, draining(b, from, config)}
			}
			rates := compareRates(b, headlineRounds(b),
				setup("by-hand", "", workload.Config{Mode: workload.HandWritten, RejectStale: true}),
				setup("middlewares", "by-hand", workload.Config{Mode: workload.Middleware, RejectStale: true, Pipelined: true}),
				setup("own-update", "", workload.Config{Mode: workload.HandWritten, OwnVersion: true}),
			)
			reportRatio(b, "of-own-update", rates["middlewares"], rates["own-update"])
		})
	}
}

// BenchmarkMiddlewareSetUps compares NewFailureHandling with Watermill's Retry and PoisonQueue, on healthy messages.
// "separate" also has NewStaleRejection in place of the option RejectStale.
func BenchmarkMiddlewareSetUps(b *testing.B) {
	from := kafkaBacklog(b, shards, 5000)
	setup := func(name, against string, config workload.Config) contender {
		config.RejectStale, config.Pipelined = true, true
		return contender{name, against, draining(b, from, config)}
	}
	compareRates(b, roundsOr(b, 27),
		setup("failure-handling", "watermill", workload.Config{Mode: workload.FailureHandling}),
		setup("watermill", "", workload.Config{Mode: workload.WatermillsRetry}),
		setup("separate", "watermill", workload.Config{Mode: workload.FailureHandling, SeparateStale: true}),
	)
}
