//go:build unix

package bench_test

import (
	"cmp"
	"maps"
	"os"
	"slices"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// earlierRelease is the commit in BENCH_RELEASE, from format 3 on. The default is the latest release.
func earlierRelease() baseline.Release {
	return cmp.Or(baseline.Release(os.Getenv("BENCH_RELEASE")), baseline.Latest(1)[0])
}

// BenchmarkRelease finds regressions: today's code and an earlier release take turns on the main set-ups.
// It reports today's rate, and the service's processor time per message, as ratios to the release's. The
// manual does not publish these figures.
func BenchmarkRelease(b *testing.B) {
	compare := func(name string, config workload.Config, partitions, backlog int) {
		b.Run(name, func(b *testing.B) { compareWithRelease(b, config, kafkaBacklog(b, partitions, backlog)) })
	}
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
			compare(place.name+"-"+name, config, place.partitions, place.backlog)
		}
	}
	if earlierRelease().AtLeast(baseline.Commit3d541e2) { // This is the set-up of that release's README, without Concurrency.
		for _, place := range readmePlaces {
			config := readmeOnePerShard
			config.Distance, config.StaleOnRouter = place.distance, earlierRelease() == baseline.Commit3d541e2
			compare(place.name+"-readme", config, place.partitions, place.backlog)
		}
	}
	if earlierRelease().AtLeast(baseline.Commit25ff907) {
		for _, place := range readmePlaces {
			config := readme
			config.Distance = place.distance
			compare(place.name+"-readme-concurrency", config, place.partitions, concurrentBacklog)
			config.Telemetry = true
			compare(place.name+"-readme-telemetry", config, place.partitions, concurrentBacklog)
		}
	}
	if earlierRelease().AtLeast(baseline.CommitF72175e) {
		compare("loopback-readme-joindb", readmeJoined, defaultShards, concurrentBacklog)
		compare("loopback-readme-steps", readmeInSteps, defaultShards, concurrentBacklog)
		orm := threeDistantWrites
		compare("distant-readme-gorm", orm.on(readme), orm.partitions, orm.backlog)
	}
	slow := concurrent
	slow.Wait = handlerWait
	compare("concurrency", slow, 1, 6000)
	compare("groups", grouped, shards, groupedBacklog)
	compare("batch", batched, shards, batchedBacklog)
}

func compareWithRelease(b *testing.B, config workload.Config, from *topic) {
	micros := map[bool][]float64{} // per message, by Config.Baseline
	run := func(isReleased bool) func() float64 {
		return func() float64 {
			config.Baseline = isReleased
			t := startTrial(b, from, config)
			defer t.stop()
			rate := t.drain()
			micros[isReleased] = append(micros[isReleased], t.service.ask(workload.CommandCPU)/float64(from.healthy))
			return rate
		}
	}
	compareRates(b, headlineRounds(b), contender{"baseline", "", run(true)}, contender{"current", "baseline", run(false)})
	reportRatio(b, "cpu", micros[false], micros[true])
	b.ReportMetric(median(slices.Clone(micros[false])), "us/message")
}
