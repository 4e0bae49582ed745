//go:build unix

package bench_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

const (
	manyEntities = 20_000

	// twoRetryCycles is twice the time from a message's first failure until it is poisoned.
	twoRetryCycles = 24 * time.Second
)

// entityLoad is a row of [BenchmarkEntities].
type entityLoad struct {
	workload.Load
	name        string
	shards      int
	wait, limit time.Duration

	// isVariant says that the row differs from the one before only under Concurrency, so it does not run without.
	isVariant bool
}

var entityLoads = []entityLoad{
	{
		name: "slow", shards: 2, limit: 4 * time.Second, wait: 20 * time.Millisecond,
		Load: workload.Load{Events: 8000, Entities: manyEntities},
	},
	{
		name: "quick", shards: 8, limit: 8 * time.Second,
		Load: workload.Load{Events: 20_000, Entities: manyEntities},
	},
	{
		name: "failing", shards: 8, limit: twoRetryCycles,
		Load: workload.Load{Events: 60_000, Entities: manyEntities, Bad: 0.01},
	},
	{
		name: "few", shards: 8, limit: twoRetryCycles, isVariant: true,
		Load: workload.Load{Events: 60_000, Entities: 500, Bad: 0.01},
	},
	{
		name: "burst", shards: 8, limit: 20 * time.Second,
		Load: workload.Load{Events: 2000, Entities: manyEntities, Burst: 400},
	},
	{
		name: "flood", shards: 8, limit: 75 * time.Second, isVariant: true,
		Load: workload.Load{Events: 5600, Entities: manyEntities, Burst: 4000},
	},
}

// BenchmarkEntities measures how far slow and bad messages delay other entities: on the middlewares without and with
// Concurrency, and on the plugin. It has one round unless BENCH_ROUNDS is set.
func BenchmarkEntities(b *testing.B) {
	for _, load := range entityLoads {
		b.Run(load.name+"-kafka", func(b *testing.B) {
			from := load.fill(b, newKafkaTopic(b, load.shards))
			load.compare(b, func() *topic { return from })
		})
		b.Run(load.name+"-rabbitmq", func(b *testing.B) {
			load.compare(b, func() *topic { return load.fill(b, newRabbitShards(b, load.shards)) })
		})
	}
}

func (l entityLoad) fill(b *testing.B, to *topic) *topic {
	l.Events, l.Burst = scaled(b, l.Events), min(l.Burst, scaled(b, l.Burst))
	messages, healthy := l.Messages()
	for _, msg := range messages { // as the publisher of broker.Open does
		msg.Metadata[ordering.PartitionKeyMetadata] = msg.Metadata["entity"]
	}
	for chunk := range slices.Chunk(messages, publishChunk) {
		to.publish(chunk...)
	}
	to.healthy = healthy
	return to
}

func (l entityLoad) compare(b *testing.B, backlog func() *topic) {
	rate := func(mode workload.Mode, concurrency int) func() float64 {
		return func() float64 { return l.run(b, backlog(), workload.Config{Mode: mode, Concurrency: concurrency}) }
	}
	contenders := []contender{
		{"plugin", "with", rate(workload.LoadOnPlugin, workers)},
		{"with", "", rate(workload.LoadOnMiddlewares, workers)},
	}
	if !l.isVariant {
		contenders[1].against = "without"
		contenders = append(contenders, contender{"without", "", rate(workload.LoadOnMiddlewares, 0)})
	}
	compareRates(b, longRounds(b), contenders...)
}

func (l entityLoad) run(b *testing.B, from *topic, config workload.Config) float64 {
	config.Wait, config.Limit, config.Size = l.wait, scaled(b, l.limit), from.beforeTail()
	t := newTrial(b, from, config)
	testdb.Exec(b, t.db, "CREATE TABLE effects (n bigserial, entity text, number int)")
	t.service = startService(b, t.config)
	rate := t.service.number()
	t.service.kill()
	wrong := t.count(`SELECT COUNT(*) FROM (
		SELECT number, lag(number) OVER (PARTITION BY entity ORDER BY n) AS previous FROM effects
	) e WHERE number <= previous`)
	require.Zero(b, wrong, "doubled or reordered effects")
	require.Positive(b, t.count("SELECT COUNT(*) FROM effects"))
	return rate
}
