//go:build unix

package bench_test

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// earlierRelease is the commit in BENCH_RELEASE, from format 3 on. The default is the latest release.
func earlierRelease() baseline.Release {
	return cmp.Or(baseline.Release(os.Getenv("BENCH_RELEASE")), baseline.Latest(1)[0])
}

// hasReadmesTimeouts reports whether a service runs the set-up of a README that limits attempts and waits for locks.
func hasReadmesTimeouts(config workload.Config) bool {
	predatesTimeouts := config.Baseline && baseline.Commit46c961b.AtLeast(earlierRelease())
	return config.Mode == workload.Readme && !predatesTimeouts
}

// BenchmarkRelease finds regressions: today's code and an earlier release take turns on the main set-ups.
// It reports today's rate as a ratio to the release's, and each service's processor time per message. The
// manual does not publish these figures.
func BenchmarkRelease(b *testing.B) {
	compare := func(name string, config workload.Config, partitions, events int) {
		released := config
		released.Baseline = true
		b.Run(name, func(b *testing.B) {
			turns{broker: onKafka, shards: partitions, rounds: sideRounds}.compare(b,
				entrant{"baseline", released, events}, entrant{"current", config, events})
		})
	}
	readmePlaces := []headlineColumn{distantColumn, localColumn}
	singles := map[string]workload.Config{"plugin-pgx": {}}
	if earlierRelease().AtLeast(baseline.Format5) {
		singles["middleware-pgx"] = workload.Config{Mode: workload.Middleware}
		singles["middleware"] = workload.Config{Mode: workload.Middleware, Pipelined: true}
		singles["plugin"] = workload.Config{Pipelined: true}
		singles["chained"] = workload.Config{Pipelined: true, Chained: true}
	}
	for _, place := range places {
		for _, name := range slices.Sorted(maps.Keys(singles)) {
			config := singles[name]
			config.Distance = place.distance
			compare(place.name+"-"+name, config, place.partitions, place.backlog/4)
		}
	}
	if earlierRelease().AtLeast(baseline.Commit3d541e2) { // This is the set-up of that release's README, without Concurrency.
		for _, place := range readmePlaces {
			config := readmeOnePerShard
			config.Distance, config.StaleOnRouter = place.distance, earlierRelease() == baseline.Commit3d541e2
			compare(place.name+"-readme", config, place.shards, place.eventsOnePerShard)
		}
	}
	if earlierRelease().AtLeast(baseline.Commit25ff907) {
		for _, place := range readmePlaces {
			config := readme
			config.Distance = place.distance
			compare(place.name+"-readme-concurrency", config, place.shards, place.events)
			config.Telemetry = true
			compare(place.name+"-readme-telemetry", config, place.shards, place.events)
		}
	}
	if earlierRelease().AtLeast(baseline.CommitF72175e) {
		compare("loopback-readme-joindb", readmeJoined, defaultShards, localColumn.events)
		compare("loopback-readme-steps", readmeInSteps, defaultShards, localColumn.events)
		compare("loopback-readme-pgxpool", readmeOnPGXPool, defaultShards, localColumn.events)
		orm := threeDistantWrites
		compare("distant-readme-gorm", orm.on(readme), orm.partitions, orm.backlog/4)
	}
	if earlierRelease().AtLeast(baseline.Commit25ff907) {
		b.Run("close", compareClosely)
		b.Run("payloads", comparePayloadSizes)
	}
	slow := concurrent
	slow.Wait = handlerWait
	compare("concurrency", slow, 1, 1500)
	compare("groups", grouped, shards, groupedBacklog/4)
	compare("batch", batched, shards, batchedBacklog/4)
}

// compareClosely has more rounds, for the paths that must keep 0.95 of their rate.
func compareClosely(b *testing.B) {
	consume := func(name string, on brokerKind, config workload.Config, events int) {
		released := config
		released.Baseline = true
		b.Run(name, func(b *testing.B) {
			localColumn.turns(on, mainRounds).compare(b, entrant{"baseline", released, events}, entrant{"current", config, events})
		})
	}
	for _, on := range bothBrokers {
		consume("readme-"+on.name, on, readme, 1000)
		for _, goroutines := range []int{1, 16} {
			b.Run(fmt.Sprintf("publish-from-%d-%s", goroutines, on.name), func(b *testing.B) {
				compareProducers(b, on.newTopic(b, defaultShards), workload.Config{Concurrency: goroutines})
			})
		}
	}
	b.Run("replay", func(b *testing.B) {
		released := readme
		released.Baseline = true
		replayColumn.turns(onKafka, mainRounds).compare(b,
			replayColumn.entrant("baseline", released), replayColumn.entrant("current", readme))
	})
	consume("readme-mariadb", onKafka, workload.Config{Mode: workload.Readme, MariaDB: true, Concurrency: 16}, 1000)
	if earlierRelease().AtLeast(baseline.CommitFdfb604) {
		for _, size := range []int{4, 20} {
			config := readmeOnPGXPool
			config.JoinPool, config.PoolSize = true, size
			consume(fmt.Sprint("joinpool-of-", size), onKafka, config, 1000)
		}
		config := grouped
		config.PGXPool = true
		consume("groups-pgxpool", onKafka, config, 2000)
		config.PoolHook = true
		consume("groups-pgxpool-hook", onKafka, config, 2000)
		consume("gorm", onKafka, workload.Config{Mode: workload.Readme, Pipelined: true, Concurrency: 16, GORMWrites: 3}, 400)
	}
	for _, effect := range []workload.Effect{workload.RetryWithKey, workload.AskOperator} {
		config := readme
		config.Ledger = effect
		consume("ledger-"+string(effect), onKafka, config, 400)
	}
}

// comparePayloadSizes measures the two paths that copy a caller's payload: Kafka's publisher, and the plugin's outputs.
func comparePayloadSizes(b *testing.B) {
	for _, size := range []struct{ bytes, events, rounds int }{{200, 2000, mainRounds}, {256 << 10, 200, sideRounds}} {
		b.Run(fmt.Sprint("publish-", size.bytes), func(b *testing.B) {
			compareProducers(b, onKafka.newTopic(b, defaultShards), workload.Config{Concurrency: 16, PayloadBytes: size.bytes})
		})
		b.Run(fmt.Sprint("groups-output-", size.bytes), func(b *testing.B) {
			current := grouped
			current.PayloadBytes = size.bytes
			released := current
			released.Baseline = true
			localColumn.turns(onKafka, size.rounds).compare(b,
				entrant{"baseline", released, size.events}, entrant{"current", current, size.events})
		})
	}
}

// compareProducers lets both builds publish to one topic, for a tenth of a second in each turn.
func compareProducers(b *testing.B, to *topic, config workload.Config) {
	const window = 100 * time.Millisecond
	start := func(isReleased bool) func() float64 {
		config.Mode, config.Baseline, config.Limit = workload.Producer, isReleased, scaled(b, window)
		t := startTrial(b, to, config)
		turn := func() float64 { return t.service.ask(workload.CommandPublish) }
		for range warmUp / window {
			turn()
		}
		return turn
	}
	compareRates(b, roundsOr(b, closeRounds),
		contender{"baseline", "", start(true)}, contender{"current", "baseline", start(false)})
}
