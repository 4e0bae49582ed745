//go:build unix

package bench_test

import (
	"cmp"
	"os"
	"slices"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// earlierRelease is the commit in BENCH_RELEASE, from format 3 on. The default is the latest release.
func earlierRelease() baseline.Release {
	return cmp.Or(baseline.Release(os.Getenv("BENCH_RELEASE")), baseline.Format5)
}

// BenchmarkRelease finds regressions: today's code and an earlier release take turns on the set-ups of BenchmarkSingle
// and BenchmarkBrokers. It reports today's rate, and the service's processor time per message, as ratios to the
// release's. The manual does not publish these figures.
func BenchmarkRelease(b *testing.B) {
	single := workload.Config{Pipelined: earlierRelease().AtLeast(baseline.Format5)}
	b.Run("single", func(b *testing.B) { compareWithRelease(b, single, singleBacklog) })
	b.Run("groups", func(b *testing.B) { compareWithRelease(b, grouped, groupedBacklog) })
	b.Run("batch", func(b *testing.B) { compareWithRelease(b, batched, batchedBacklog) })
}

func compareWithRelease(b *testing.B, config workload.Config, backlog int) {
	from := kafkaBacklog(b, shards, backlog)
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
