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
	readmeInGroups    = workload.Config{Mode: workload.Plugin, Pipelined: true, Groups: 50, Concurrency: 16, RejectStale: true}
)

// headlineColumn is where the README's set-up is compared.
type headlineColumn struct {
	name     string
	distance time.Duration
	shards   int
	isReplay bool

	// The events of a turn, for set-ups that run 16 at once and for those that run one per shard.
	events, eventsOnePerShard int
}

var (
	localColumn   = headlineColumn{name: "loopback", shards: defaultShards, events: 2000, eventsOnePerShard: 2000}
	distantColumn = headlineColumn{name: "distant", distance: time.Millisecond, shards: 4, events: 1000, eventsOnePerShard: 400}
	farColumn     = headlineColumn{name: "far", distance: 3 * time.Millisecond, shards: 4, events: 500, eventsOnePerShard: 150}
	replayColumn  = headlineColumn{name: "replay", shards: defaultShards, isReplay: true, events: 3000, eventsOnePerShard: 3000}
)

// entrant places a set-up in the column, with turns that last about as long as those of the others.
func (c headlineColumn) entrant(name string, config workload.Config) entrant {
	config.Distance = c.distance
	switch {
	case config.Groups > 0:
		return entrant{name, config, 3 * c.events}
	case config.Concurrency > 0:
		return entrant{name, config, c.events}
	default:
		return entrant{name, config, c.eventsOnePerShard}
	}
}

func (c headlineColumn) turns(on brokerKind, rounds int) turns {
	return turns{broker: on, shards: c.shards, rounds: rounds, isReplay: c.isReplay}
}

// BenchmarkHeadline measures the README's set-up with and without Concurrency. Each is compared with hand-written code
// that runs as many events at once, and also records keys and versions. The plugin's Groups makes the same checks, in
// shared transactions.
func BenchmarkHeadline(b *testing.B) {
	columns, longTurns := []headlineColumn{localColumn, distantColumn, farColumn, replayColumn}, localColumn
	longTurns.events *= 4 // Publishing many more would suspend a service for longer than its heartbeats allow.
	for _, row := range []struct {
		name              string
		library, baseline workload.Config
		rounds            int
		columns           []headlineColumn
	}{
		{"concurrency", readme, readmeByWorkers, mainRounds, columns},
		{"without", readmeOnePerShard, readmeByHand, sideRounds, columns},
		{"groups", readmeInGroups, readmeByWorkers, sideRounds, columns},
		{"long-turns", readme, readmeByWorkers, 6, []headlineColumn{longTurns}},
	} {
		for _, column := range row.columns {
			entrants := []entrant{column.entrant("baseline", row.baseline), column.entrant("library", row.library)}
			if row.name == "concurrency" && column == localColumn {
				entrants = append(entrants, column.entrant("control", row.baseline))
			}
			for _, on := range bothBrokers {
				b.Run(row.name+"-"+on.name+"-"+column.name, func(b *testing.B) {
					column.turns(on, row.rounds).compare(b, entrants...)
				})
			}
		}
	}
}

// BenchmarkReadme measures the README's set-up among bad events, and its heap.
func BenchmarkReadme(b *testing.B) {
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
