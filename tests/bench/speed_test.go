//go:build unix

package bench_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// Run these benchmarks with -benchtime 1x. README.md and docs/reference/performance.md describe each row.

const (
	workers     = 32
	handlerWait = 10 * time.Millisecond
)

var (
	concurrent = workload.Config{KeepOrder: true, Concurrency: workers}
	grouped    = workload.Config{RejectStale: true, Groups: 50}
	batched    = workload.Config{RejectStale: true, Groups: 500, Batch: true}
)

// The backlogs last a few seconds each, so the faster set-ups get larger ones.
const (
	singleBacklog  = 12_000
	groupedBacklog = 25_000
	batchedBacklog = 80_000
)

// BenchmarkConcurrency runs a handler that waits 10 ms, on one Kafka partition. A ceiling has no backlog, so it is
// measured in a window.
func BenchmarkConcurrency(b *testing.B) {
	slow := concurrent
	slow.Wait = handlerWait
	ceiling := func(b *testing.B, from *topic, workers int) func() float64 {
		config := workload.Config{Mode: workload.Ceiling, Concurrency: workers, Wait: handlerWait}
		return consuming(b, from, config, shortWindow)
	}
	b.Run("uniform", func(b *testing.B) {
		from, sequential := kafkaBacklog(b, 1, 6000), workload.Config{KeepOrder: true, Wait: handlerWait}
		compareRates(b, headlineRounds(b),
			contender{"sequential", "", draining(b, kafkaBacklog(b, 1, 150), sequential)},
			contender{"current", "sequential", draining(b, from, slow)},
			contender{"ceiling", "current", ceiling(b, from, workers)},
		)
	})
	b.Run("zipf", func(b *testing.B) {
		stream := &workload.Stream{Zipf: true}
		from := newKafkaTopic(b, 1).fill(stream, scaled(b, 4000))
		serial := ceiling(b, from, 1)
		compareRates(b, rounds(b),
			contender{"current", "", draining(b, from, slow)},
			contender{"ceiling", "current", func() float64 { return serial() / stream.HottestShare() }},
		)
	})
}

// BenchmarkBrokers compares Groups and Batch with hand-written deduplication, on 16 shards.
func BenchmarkBrokers(b *testing.B) {
	for _, database := range []string{"postgres", "mariadb"} {
		compare := func(b *testing.B, rounds int, run func(config workload.Config, backlog int) func() float64) {
			on := func(config workload.Config) workload.Config {
				config.MariaDB = database == "mariadb"
				return config
			}
			compareRates(b, rounds,
				contender{"groups", "hand-written", run(on(grouped), groupedBacklog)},
				contender{"hand-written", "", run(on(workload.Config{Mode: workload.HandWritten}), singleBacklog)},
				contender{"batch", "hand-written", run(on(batched), batchedBacklog)},
			)
		}
		b.Run("kafka-"+database, func(b *testing.B) {
			n := rounds(b)
			if database == "postgres" {
				n = headlineRounds(b)
			}
			compare(b, n, func(config workload.Config, backlog int) func() float64 {
				return draining(b, kafkaBacklog(b, shards, backlog), config)
			})
		})
		b.Run("rabbitmq-"+database, func(b *testing.B) { // Each run must fill its queues, so there are fewer.
			compare(b, max(1, rounds(b)/3), func(config workload.Config, backlog int) func() float64 {
				return func() float64 {
					return draining(b, newRabbitTopic(b, config.Mode).fill(&workload.Stream{}, scaled(b, backlog/2)), config)()
				}
			})
		})
	}
}

// BenchmarkBatchFaults compares batches that meet bad messages or duplicates with clean ones.
func BenchmarkBatchFaults(b *testing.B) {
	config := batched
	config.Permanent = true
	rate := func(stream *workload.Stream) func() float64 {
		return draining(b, newKafkaTopic(b, shards).fill(stream, scaled(b, batchedBacklog)), config)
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
			publish := func(msg *message.Message) error {
				t.topic.publish(msg)
				return nil
			}
			t.latencies(publish, stream.Next(80)) // The service starts, and reaches all partitions.
			latencies := t.latencies(publish, stream.Next(scaled(b, 400)))
			slices.Sort(latencies)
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

// compareHeaps reports the heap on one shard of each broker, with a backlog and with ten times that backlog. Even the
// smaller ones exceed the read-ahead.
func compareHeaps(b *testing.B, config workload.Config, newQueue func(*testing.B) *topic) {
	for _, times := range []int{1, 10} {
		kafka := newKafkaTopic(b, 1).fill(&workload.Stream{}, times*scaled(b, 100_000))
		b.ReportMetric(peakHeap(b, kafka, config), fmt.Sprintf("MiB-kafka-%dx", times))
		rabbitMQ := newQueue(b).fill(&workload.Stream{}, times*scaled(b, 10_000))
		b.ReportMetric(peakHeap(b, rabbitMQ, config), fmt.Sprintf("MiB-rabbitmq-%dx", times))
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
