//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// places says how far away the database is, and which backlog lasts a few seconds there.
var places = []struct {
	name                string
	distance            time.Duration
	partitions, backlog int
}{
	{"distant", time.Millisecond, 4, 2000}, // With more partitions, the processors would be the limit.
	{"loopback", 0, shards, 10_000},
}

// BenchmarkSingle compares the ways to run one transaction per message with hand-written deduplication, on Kafka and
// PostgreSQL. Run it with -benchtime 1x. docs/reference/performance.md describes each row.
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

// BenchmarkAllThree compares deduplication, stale rejection and partitioning, as docs/guides/middlewares.md sets them
// up, with a hand-written key insert and version check.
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

// BenchmarkReplay reads a topic of which every message is a duplicate, as after a reset of the group's offsets.
func BenchmarkReplay(b *testing.B) {
	from := kafkaBacklog(b, shards, 8000)
	original := startTrial(b, from, grouped)
	original.drain()
	original.stop()
	replay := func(config workload.Config) func() float64 {
		config.Replayed = from.healthy
		return func() float64 {
			t := newTrial(b, from, config)
			testdb.Must(deduplicator.Open(b.Context(), t.db))(b)
			schema := original.config.Group // A trial's schema and consumer group have the same name.
			testdb.Exec(b, t.db, "INSERT INTO processed_messages SELECT * FROM "+schema+".processed_messages")
			t.service = startService(b, t.config)
			defer t.stop()
			rate := t.service.number()
			require.Zero(b, t.count(countEffects)+t.count("SELECT COUNT(*) FROM held_messages"), "duplicates applied or held")
			return rate
		}
	}
	compareRates(b, headlineRounds(b),
		contender{"middleware", "hand-written", replay(workload.Config{Mode: workload.Middleware, Pipelined: true})},
		contender{"hand-written", "", replay(workload.Config{Mode: workload.HandWritten})},
		contender{"plugin", "hand-written", replay(workload.Config{Pipelined: true})},
	)
}
