//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// gormCase is a handler that writes with GORM, and the place of its database.
type gormCase struct {
	place
	writes int
}

var (
	oneLocalWrite      = gormCase{place{"one-write-loopback", 0, defaultShards, 3000}, 1}
	threeDistantWrites = gormCase{place{"three-writes-distant", time.Millisecond, 4, 2000}, 3}
)

// on returns the set-up with this handler and place.
func (c gormCase) on(config workload.Config) workload.Config {
	config.GORMWrites, config.Distance = c.writes, c.distance
	return config
}

// BenchmarkGORM compares the README's set-up, with GORM on JoinDB, with hand-written workers that pass GORM's transaction
// on. The workers run only without SkipDefaultTransaction, since GORM begins no transaction inside another one.
func BenchmarkGORM(b *testing.B) {
	for _, c := range []gormCase{oneLocalWrite, threeDistantWrites} {
		b.Run(c.name, func(b *testing.B) {
			backlog, skipping := kafkaBacklog(b, c.partitions, c.backlog), c.on(readme)
			skipping.SkipDefaultTransaction = true
			compareRates(b, headlineRounds(b),
				contender{"default", "workers", draining(b, backlog, c.on(readme))},
				contender{"workers", "", draining(b, backlog, c.on(readmeByWorkers))},
				contender{"skip", "workers", draining(b, backlog, skipping)},
			)
		})
	}
}
