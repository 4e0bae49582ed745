//go:build unix

package bench_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

var (
	unprotectedBatches = workload.Config{Mode: workload.BatchConsumer, Groups: batched.Groups}
	batchesByHand      = workload.Config{Mode: workload.BatchConsumer, Groups: batched.Groups, RejectStale: true}
)

// BenchmarkBatchConsumers compares Batch with hand-written batch consumers, on Kafka and PostgreSQL.
func BenchmarkBatchConsumers(b *testing.B) {
	from := kafkaBacklog(b, shards, 150_000)
	compareRates(b, headlineRounds(b),
		contender{"batch", "by-hand", draining(b, from, batched)},
		contender{"by-hand", "", draining(b, from, batchesByHand)},
		contender{"unprotected", "by-hand", draining(b, from, unprotectedBatches)},
	)
}

// BenchmarkUsage reports the service's own processor time and allocations per message. If BENCH_PROFILES names a
// directory, it writes their profiles there.
func BenchmarkUsage(b *testing.B) {
	from := newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 400_000))
	for name, config := range map[string]workload.Config{
		"hand-written": {Mode: workload.HandWritten}, "middleware": {Mode: workload.Middleware},
		"single": {}, "batch": batched, "batch-by-hand": batchesByHand,
		"readme-with": readme, "readme-without": readmeOnePerShard,
	} {
		b.Run(name, func(b *testing.B) {
			t := startTrial(b, from, config)
			defer t.stop()
			t.await(countEffects, 1)
			first := t.poll(countEffects, from.healthy/5, warmUp)
			cpu, allocations := t.service.ask(workload.CommandCPU), t.service.ask(workload.CommandAllocations)
			if dir := os.Getenv("BENCH_PROFILES"); dir != "" {
				t.service.ask(workload.CommandProfile + " " + filepath.Join(dir, name))
			} else {
				time.Sleep(2 * time.Second)
			}
			messages := float64(t.count(countEffects) - first.count)
			b.ReportMetric((t.service.ask(workload.CommandCPU)-cpu)/messages, "us/message")
			b.ReportMetric((t.service.ask(workload.CommandAllocations)-allocations)/messages, "allocs/message")
		})
	}
}
