//go:build unix

package bench_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkRelease finds regressions: today's code and the last release take turns on the main set-ups.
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
	singles := map[string]workload.Config{
		"plugin-pgx":     {},
		"middleware-pgx": {Mode: workload.Middleware},
		"middleware":     {Mode: workload.Middleware, Pipelined: true},
		"plugin":         {Pipelined: true},
		"chained":        {Pipelined: true, Chained: true},
	}
	for _, place := range places {
		for _, name := range slices.Sorted(maps.Keys(singles)) {
			config := singles[name]
			config.Distance = place.distance
			compare(place.name+"-"+name, config, place.partitions, place.backlog/4)
		}
	}
	for _, place := range readmePlaces {
		config := readmeOnePerShard
		config.Distance = place.distance
		compare(place.name+"-readme", config, place.shards, place.eventsOnePerShard)
		config = readme
		config.Distance = place.distance
		compare(place.name+"-readme-concurrency", config, place.shards, place.events)
		config.Telemetry = true
		compare(place.name+"-readme-telemetry", config, place.shards, place.events)
	}
	compare("loopback-readme-joindb", readmeJoined, defaultShards, localColumn.events)
	compare("loopback-readme-steps", readmeInSteps, defaultShards, localColumn.events)
	compare("loopback-readme-pgxpool", readmeOnPGXPool, defaultShards, localColumn.events)
	orm := threeDistantWrites
	compare("distant-readme-gorm", orm.on(readme), orm.partitions, orm.backlog/4)
	b.Run("close", compareClosely)
	b.Run("payloads", comparePayloadSizes)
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
	compareIn := func(column headlineColumn, name string, on brokerKind) {
		released := readme
		released.Baseline = true
		b.Run(name, func(b *testing.B) {
			column.turns(on, mainRounds).compare(b, column.entrant("baseline", released), column.entrant("current", readme))
		})
	}
	for _, on := range bothBrokers {
		consume("readme-"+on.name, on, readme, 1000)
		compareIn(distantColumn, "readme-"+on.name+"-distant", on)
		compareIn(farColumn, "readme-"+on.name+"-far", on)
		for _, goroutines := range []int{1, 16} {
			b.Run(fmt.Sprintf("publish-from-%d-%s", goroutines, on.name), func(b *testing.B) {
				compareProducers(b, on.newTopic(b, defaultShards), workload.Config{Concurrency: goroutines})
			})
		}
	}
	b.Run("watermill-publisher", compareWatermillPublishers)
	compareIn(replayColumn, "replay", onKafka)
	consume("groups", onKafka, grouped, 2000)
	withTimeout, commented, upperCase := readme, readme, readme
	withTimeout.LockTimeout, commented.Commented, upperCase.UpperCaseIDs = true, true, true
	consume("readme-lock-timeout", onKafka, withTimeout, 1000)
	consume("readme-commented", onKafka, commented, 1000)
	consume("readme-upper-case", onKafka, upperCase, 1000)
	mariaDB := workload.Config{Mode: workload.Readme, MariaDB: true, Concurrency: 16}
	consume("readme-mariadb", onKafka, mariaDB, 1000)
	mariaDB.Distance = time.Millisecond
	consume("readme-mariadb-distant", onKafka, mariaDB, 1000)
	mariaDB.LevelInDSN = true
	consume("readme-mariadb-distant-level-in-dsn", onKafka, mariaDB, 1000)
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
	for _, effect := range []workload.Effect{workload.RetryWithKey, workload.AskOperator} {
		config := readme
		config.Ledger = effect
		consume("ledger-"+string(effect), onKafka, config, 400)
	}
}

// compareWatermillPublishers has both values of ConfirmDelivery, although the publisher always waits for confirmations.
func compareWatermillPublishers(b *testing.B) {
	for _, goroutines := range []int{1, 16} {
		for _, confirms := range []bool{false, true} {
			b.Run(fmt.Sprintf("from-%d-ConfirmDelivery-%t", goroutines, confirms), func(b *testing.B) {
				compareProducers(b, newRabbitQueue(b),
					workload.Config{Concurrency: goroutines, WatermillClients: true, ConfirmDelivery: confirms})
			})
		}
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
