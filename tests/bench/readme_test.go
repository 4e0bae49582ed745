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
	readmeByWorkers   = workload.Config{Mode: workload.Workers, RejectStale: true, Concurrency: 16}
	readmeRejectStale = workload.Config{Mode: workload.Readme, Pipelined: true, Concurrency: 16, RejectStale: true}
	readmeInGroups    = workload.Config{Mode: workload.Plugin, Pipelined: true, Groups: 50, RejectStale: true}

	readmePlaces = []place{{"distant", time.Millisecond, 4, 2000}, {"loopback", 0, defaultShards, concurrentBacklog}}
)

// concurrentBacklog is for set-ups that run 16 entities at once. They would finish the distant place's backlog too soon
// to be timed by polling.
const concurrentBacklog = 6000

// readmeGroupsBacklog makes a run in shared transactions last about as long as the others.
const readmeGroupsBacklog = 12_000

// BenchmarkReadme measures the README's set-up with and without Concurrency. Each is compared with hand-written code that
// runs as many events at once, reads the same Kafka topic, and also records keys and versions. The plugin's Groups makes
// the same checks, in shared transactions.
func BenchmarkReadme(b *testing.B) {
	compare := func(b *testing.B, rate func(workload.Config) func() float64) {
		compareRates(b, headlineRounds(b),
			contender{"without", "by-hand", rate(readmeOnePerShard)},
			contender{"by-hand", "", rate(readmeByHand)},
			contender{"workers", "", rate(readmeByWorkers)},
			contender{"concurrency", "workers", rate(readme)},
			contender{"reject-stale", "concurrency", rate(readmeRejectStale)},
			contender{"groups", "workers", rate(readmeInGroups)},
		)
	}
	for _, place := range readmePlaces {
		b.Run(place.name, func(b *testing.B) {
			short, long := kafkaBacklog(b, place.partitions, place.backlog), kafkaBacklog(b, place.partitions, concurrentBacklog)
			compare(b, func(config workload.Config) func() float64 {
				config.Distance = place.distance
				if config.Groups > 0 {
					return draining(b, kafkaBacklog(b, place.partitions, readmeGroupsBacklog), config)
				}
				if config.Concurrency > 0 {
					return draining(b, long, config)
				}
				return draining(b, short, config)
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
		clean := kafkaBacklog(b, defaultShards, 60_000)
		failing := newKafkaTopic(b, defaultShards).fill(&workload.Stream{Bad: 0.01}, clean.healthy)
		rate := func(from *topic, config workload.Config) func() float64 {
			return func() float64 {
				t := startTrial(b, from, config)
				defer t.stop()
				first := t.await(countEffects, 1)
				return t.poll(countEffects, from.beforeTail(), scaled(b, twoRetryCycles)).rateSince(first)
			}
		}
		compareRates(b, longRounds(b),
			contender{"without", "", rate(failing, readmeOnePerShard)},
			contender{"concurrency", "clean", rate(failing, readme)},
			contender{"groups", "", rate(failing, readmeInGroups)},
			contender{"clean", "", rate(clean, readme)},
		)
	})
	b.Run("heap", func(b *testing.B) {
		slow := readme
		slow.Wait = handlerWait
		compareHeaps(b, slow, func(b *testing.B) *topic { return newRabbitShards(b, 1) })
	})
}
