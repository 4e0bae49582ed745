//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkOutbox relays from PostgreSQL to Kafka. Run it with -benchtime 1x. README.md describes each row.
func BenchmarkOutbox(b *testing.B) {
	to := newKafkaTopic(b, shards)
	start := func(b *testing.B, config workload.Config) (result func() float64) {
		service := startTrial(b, to, config).service
		return func() float64 {
			defer service.kill()
			return service.number()
		}
	}

	b.Run("throughput", func(b *testing.B) {
		config := workload.Config{Mode: workload.OutboxThroughput, Size: scaled(b, 30_000)}
		compareRates(b, rounds(b), contender{"current", "", func() float64 { return start(b, config)() }})
	})
	b.Run("refused", func(b *testing.B) {
		config := workload.Config{Mode: workload.OutboxRefused, Size: scaled(b, 20_000), Limit: scaled(b, 15*time.Second)}
		reportDelay(b, "current", start(b, config)(), config.Limit)
	})
	b.Run("latency", func(b *testing.B) {
		b.ReportMetric(start(b, workload.Config{Mode: workload.OutboxLatency, Size: scaled(b, 9)})(), "ms-current")
	})
	b.Run("rows", func(b *testing.B) { // Both run at the same time, because they mostly wait.
		small := start(b, workload.Config{Mode: workload.OutboxRowsRead, Size: scaled(b, 20_000)})
		large := start(b, workload.Config{Mode: workload.OutboxRowsRead, Size: scaled(b, 200_000)})
		few, many := small(), large()
		b.ReportMetric(few, "rows/s-current")
		b.ReportMetric(many, "rows/s-10x-current")
		b.ReportMetric(many/few, "x-current")
	})
}
