//go:build unix

package bench_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkWatermill runs the plugin on configs of watermill-kafka and watermill-amqp. Run it with -benchtime 1x.
// README.md describes each row.
func BenchmarkWatermill(b *testing.B) {
	onWatermill := func(config workload.Config) workload.Config {
		config.WatermillClients = true
		return config
	}
	slow, sequential := concurrent, workload.Config{KeepOrder: true, Wait: handlerWait}
	slow.Wait = handlerWait

	b.Run("concurrency-kafka", func(b *testing.B) {
		from := kafkaBacklog(b, 1, 6000)
		compareRates(b, rounds(b),
			contender{"kafkashard", "", draining(b, from, slow)},
			contender{"watermill", "kafkashard", draining(b, from, onWatermill(slow))},
		)
	})
	b.Run("concurrency-rabbitmq", func(b *testing.B) {
		rate := func(config workload.Config, backlog int) func() float64 {
			return func() float64 {
				return draining(b, newRabbitQueue(b).fill(&workload.Stream{}, scaled(b, backlog)), onWatermill(config))()
			}
		}
		compareRates(b, rounds(b),
			contender{"sequential", "", rate(sequential, 150)},
			contender{"concurrency", "sequential", rate(slow, 6000)},
		)
	})
	b.Run("groups-kafka", func(b *testing.B) {
		handWritten := workload.Config{Mode: workload.HandWritten}
		compareRates(b, rounds(b),
			contender{"groups", "hand-written", draining(b, kafkaBacklog(b, shards, groupedBacklog), onWatermill(grouped))},
			contender{"hand-written", "", draining(b, kafkaBacklog(b, shards, singleBacklog), handWritten)},
			contender{"batch", "hand-written", draining(b, kafkaBacklog(b, shards, batchedBacklog), onWatermill(batched))},
		)
	})
	b.Run("heap", func(b *testing.B) { compareHeaps(b, onWatermill(slow), newRabbitQueue) })
}
