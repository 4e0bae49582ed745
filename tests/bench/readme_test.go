//go:build unix

package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// defaultShards is the default of broker.Open.
const defaultShards = 8

var (
	readme            = workload.Config{Mode: workload.Readme, Pipelined: true, Concurrency: 16}
	readmeOnePerShard = workload.Config{Mode: workload.Readme, Pipelined: true}
	readmeByHand      = workload.Config{Mode: workload.HandWritten, RejectStale: true}

	readmePlaces = []place{{"distant", time.Millisecond, 4, 2000}, {"loopback", 0, defaultShards, 6000}}
)

// BenchmarkReadme measures the README's set-up with and without Concurrency. The hand-written code reads the same Kafka
// partitions, and also records keys and versions.
func BenchmarkReadme(b *testing.B) {
	compare := func(b *testing.B, rate func(workload.Config) func() float64) {
		compareRates(b, headlineRounds(b),
			contender{"without", "by-hand", rate(readmeOnePerShard)},
			contender{"by-hand", "", rate(readmeByHand)},
			contender{"with", "by-hand", rate(readme)},
		)
	}
	for _, place := range readmePlaces {
		b.Run(place.name, func(b *testing.B) {
			from := kafkaBacklog(b, place.partitions, place.backlog)
			compare(b, func(config workload.Config) func() float64 {
				config.Distance = place.distance
				return draining(b, from, config)
			})
		})
	}
	b.Run("replay", func(b *testing.B) {
		original := consumeOnce(b, kafkaBacklog(b, defaultShards, replayedBacklog), false)
		compare(b, func(config workload.Config) func() float64 {
			return func() float64 { return original.replay(config) }
		})
	})
	b.Run("failing", func(b *testing.B) { // The hand-written code has no failure handling, so a bad message stops it.
		from := newKafkaTopic(b, defaultShards).fill(&workload.Stream{Bad: 0.01}, scaled(b, 60_000))
		rate := func(config workload.Config) func() float64 {
			return func() float64 {
				t := startTrial(b, from, config)
				defer t.stop()
				first := t.await(countEffects, 1)
				return t.poll(countEffects, from.beforeTail(), scaled(b, twoRetryCycles)).rateSince(first)
			}
		}
		compareRates(b, longRounds(b),
			contender{"without", "", rate(readmeOnePerShard)}, contender{"with", "without", rate(readme)})
	})
	b.Run("heap", func(b *testing.B) {
		slow := readme
		slow.Wait = handlerWait
		compareHeaps(b, slow, func(b *testing.B) *topic { return newRabbitShards(b, 1) })
	})
}
