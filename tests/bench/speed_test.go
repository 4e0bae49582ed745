//go:build unix

package bench_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// Run these benchmarks with -benchtime 1x. docs/reference/performance.md describes each row.

const (
	workers     = 32
	handlerWait = 10 * time.Millisecond
)

var (
	concurrent = workload.Config{KeepOrder: true, Concurrency: workers}
	grouped    = workload.Config{RejectStale: true, Groups: 50}
	batched    = workload.Config{RejectStale: true, Groups: 500, Batch: true}
)

// BenchmarkConcurrency runs a handler that waits 10 ms, on one Kafka partition.
func BenchmarkConcurrency(b *testing.B) {
	const window = 3 * time.Second
	slow := func(b *testing.B, from *topic, config workload.Config) func() float64 {
		config.Wait = handlerWait
		return consuming(b, from, config, window)
	}
	compare := func(b *testing.B, from *topic, ceiling, current func() float64) {
		compareRates(b, 1,
			contender{"ceiling", "", ceiling},
			contender{"current", "ceiling", current},
		)
	}
	b.Run("uniform", func(b *testing.B) {
		from := newKafkaTopic(b, 1).fill(&workload.Stream{}, scaled(b, 20_000))
		compare(b, from, slow(b, from, workload.Config{Mode: workload.Ceiling, Concurrency: workers}), slow(b, from, concurrent))
	})
	b.Run("zipf", func(b *testing.B) {
		stream := &workload.Stream{Zipf: true}
		from := newKafkaTopic(b, 1).fill(stream, scaled(b, 4000))
		serial := slow(b, from, workload.Config{Mode: workload.Ceiling, Concurrency: 1})
		toTheEnd := func() float64 { // Read-ahead lets other keys run early, so a part would flatter the result.
			config := concurrent
			config.Wait = handlerWait
			t := startTrial(b, from, config)
			defer t.stop()
			first := t.await(countEffects, 1)
			return t.await(countEffects, from.healthy).rateSince(first)
		}
		compare(b, from, func() float64 { return serial() / stream.HottestShare() }, toTheEnd)
	})
}

// BenchmarkBrokers compares the plugin with plain transactions, on 16 shards.
func BenchmarkBrokers(b *testing.B) {
	for _, database := range []string{"postgres", "mariadb"} {
		compare := func(b *testing.B, rounds int, from func(workload.Config) *topic) {
			rate := func(config workload.Config) func() float64 {
				config.MariaDB = database == "mariadb"
				return func() float64 { return measureRate(b, from(config), config, shortWindow) }
			}
			compareRates(b, rounds,
				contender{"groups", "plain", rate(grouped)},
				contender{"plain", "", rate(workload.Config{Mode: workload.Plain})},
				contender{"batch", "plain", rate(batched)},
			)
		}
		b.Run("kafka-"+database, func(b *testing.B) {
			from := newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 130_000))
			compare(b, rounds(b), func(workload.Config) *topic { return from })
		})
		b.Run("rabbitmq-"+database, func(b *testing.B) { // Each run must fill its queues, so there are fewer.
			compare(b, max(1, rounds(b)/3), func(config workload.Config) *topic {
				return newRabbitTopic(b, config.Mode).fill(&workload.Stream{}, scaled(b, 40_000))
			})
		})
	}
}

// BenchmarkBatchFaults compares batches that meet bad messages or duplicates with clean ones.
func BenchmarkBatchFaults(b *testing.B) {
	config := batched
	config.Permanent = true
	rate := func(stream *workload.Stream) func() float64 {
		return consuming(b, newKafkaTopic(b, shards).fill(stream, scaled(b, 130_000)), config, shortWindow)
	}
	compareRates(b, rounds(b),
		contender{"errors", "clean", rate(&workload.Stream{Bad: 0.001})},
		contender{"clean", "", rate(&workload.Stream{})},
		contender{"duplicates", "clean", rate(&workload.Stream{Duplicates: 0.01})},
	)
}

// BenchmarkLatency measures the time from publish to commit at 100 messages a second.
func BenchmarkLatency(b *testing.B) {
	measure := func(name string, config workload.Config) {
		b.Run(name, func(b *testing.B) {
			config.PrintLatency = true
			t, stream := startTrial(b, newKafkaTopic(b, shards), config), &workload.Stream{}
			defer t.stop()
			send := func(n int) []float64 {
				tick := time.Tick(10 * time.Millisecond)
				for _, msg := range stream.Next(n) {
					<-tick
					msg.Metadata["sent"] = time.Now().Format(time.RFC3339Nano)
					t.topic.publish(msg)
				}
				latencies := make([]float64, n)
				for i := range latencies {
					latencies[i] = t.service.number()
				}
				return slices.Sorted(slices.Values(latencies))
			}
			send(80) // The service starts, and reaches all partitions.
			latencies := send(scaled(b, 400))
			b.ReportMetric(latencies[len(latencies)/2], "ms-p50")
			b.ReportMetric(latencies[len(latencies)*99/100], "ms-p99")
		})
	}
	measure("single", workload.Config{})
	measure("concurrency", concurrent)
	measure("batch", batched)
}

// BenchmarkHeap reports the largest of five samples of the live heap, at the start of a backlog on Kafka.
func BenchmarkHeap(b *testing.B) {
	from, stream, unit := newKafkaTopic(b, shards), &workload.Stream{}, scaled(b, 100_000)
	for _, times := range []int{1, 10} {
		from.fill(stream, times*unit-from.healthy)
		for name, config := range map[string]workload.Config{"concurrency": concurrent, "batch": batched} {
			b.ReportMetric(peakHeap(b, from, config), fmt.Sprintf("MiB-%s-%dx", name, times))
		}
	}
}

func peakHeap(b *testing.B, from *topic, config workload.Config) (mebibytes float64) {
	t := startTrial(b, from, config)
	defer t.stop()
	t.await(countEffects, 1)
	for range 5 {
		time.Sleep(200 * time.Millisecond)
		mebibytes = max(mebibytes, t.service.ask(workload.CommandHeap))
	}
	return mebibytes
}
