//go:build unix

package bench_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkWatermill runs the plugin on configs of watermill-kafka and watermill-amqp. Run it with -benchtime 1x.
// docs/reference/performance.md describes each row.
func BenchmarkWatermill(b *testing.B) {
	const window = 3 * time.Second
	onWatermill := func(config workload.Config) workload.Config {
		config.WatermillClients = true
		return config
	}
	slow, sequential := concurrent, workload.Config{KeepOrder: true, Wait: handlerWait}
	slow.Wait = handlerWait

	b.Run("concurrency-kafka", func(b *testing.B) {
		from := newKafkaTopic(b, 1).fill(&workload.Stream{}, scaled(b, 20_000))
		compareRates(b, rounds(b),
			contender{"kafkashard", "", consuming(b, from, slow, window)},
			contender{"watermill", "kafkashard", consuming(b, from, onWatermill(slow), window)},
		)
	})
	b.Run("concurrency-rabbitmq", func(b *testing.B) {
		rate := func(config workload.Config, backlog int) func() float64 {
			return func() float64 {
				return measureRate(b, newRabbitQueue(b).fill(&workload.Stream{}, scaled(b, backlog)), onWatermill(config), window)
			}
		}
		compareRates(b, rounds(b),
			contender{"sequential", "", rate(sequential, 1000)},
			contender{"concurrency", "sequential", rate(slow, 20_000)},
		)
	})
	b.Run("groups-kafka", func(b *testing.B) {
		from := newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 130_000))
		compareRates(b, rounds(b),
			contender{"groups", "plain", consuming(b, from, onWatermill(grouped), shortWindow)},
			contender{"plain", "", consuming(b, from, workload.Config{Mode: workload.Plain}, shortWindow)},
			contender{"batch", "plain", consuming(b, from, onWatermill(batched), shortWindow)},
		)
	})
	b.Run("heap", func(b *testing.B) { // Even the smaller backlogs exceed the read-ahead.
		for _, times := range []int{1, 10} {
			kafka := newKafkaTopic(b, 1).fill(&workload.Stream{}, times*scaled(b, 100_000))
			b.ReportMetric(peakHeap(b, kafka, onWatermill(slow)), fmt.Sprintf("MiB-kafka-%dx", times))
			rabbitMQ := newRabbitQueue(b).fill(&workload.Stream{}, times*scaled(b, 10_000))
			b.ReportMetric(peakHeap(b, rabbitMQ, onWatermill(slow)), fmt.Sprintf("MiB-rabbitmq-%dx", times))
		}
	})
}
