//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkOutbox relays from PostgreSQL to Kafka, with today's code and the baseline. Run it with -benchtime 1x.
// docs/performance.md describes each row.
func BenchmarkOutbox(b *testing.B) {
	to := newKafkaTopic(b, shards)
	start := func(b *testing.B, config workload.Config) (result func() float64) {
		service := startTrial(b, to, config).service
		return func() float64 {
			defer service.kill()
			return service.number()
		}
	}
	// Both versions run at the same time where they mostly wait.
	startBoth := func(b *testing.B, config workload.Config) map[string]func() float64 {
		results := map[string]func() float64{}
		for baseline, name := range versions {
			config.Baseline = baseline
			results[name] = start(b, config)
		}
		return results
	}

	b.Run("throughput", func(b *testing.B) {
		rate := func(baseline bool) func() float64 {
			config := workload.Config{Mode: workload.OutboxThroughput, Size: scaled(b, 30_000), Baseline: baseline}
			return func() float64 { return start(b, config)() }
		}
		compareRates(b, rounds(b), contender{"baseline", "", rate(true)}, contender{"current", "baseline", rate(false)})
	})
	b.Run("refused", func(b *testing.B) {
		config := workload.Config{Mode: workload.OutboxRefused, Size: scaled(b, 20_000), Limit: scaled(b, 15*time.Second)}
		for name, result := range startBoth(b, config) {
			reportDelay(b, name, result(), config.Limit)
		}
	})
	b.Run("latency", func(b *testing.B) {
		for name, result := range startBoth(b, workload.Config{Mode: workload.OutboxLatency, Size: scaled(b, 9)}) {
			b.ReportMetric(result(), "ms-"+name)
		}
	})
	b.Run("rows", func(b *testing.B) {
		small := startBoth(b, workload.Config{Mode: workload.OutboxRowsRead, Size: scaled(b, 20_000)})
		large := startBoth(b, workload.Config{Mode: workload.OutboxRowsRead, Size: scaled(b, 200_000)})
		for _, name := range versions {
			few, many := small[name](), large[name]()
			b.ReportMetric(few, "rows/s-"+name)
			b.ReportMetric(many, "rows/s-10x-"+name)
			b.ReportMetric(many/few, "x-"+name)
		}
	})
}
