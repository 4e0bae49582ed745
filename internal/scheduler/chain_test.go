package scheduler_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

func chainDriver() *driver {
	config := defaultConfig()
	config.MaxBatch, config.Chains = 8, true
	return newDriver(config)
}

func TestEveryShardRunsItsChainAtOnce(t *testing.T) {
	t.Parallel()
	const shards = 64
	d := chainDriver()
	for id := range uint64(shards) {
		shard := &source{Origin: scheduler.Shard, ShardID: id}
		for range 3 {
			d.Add(shard, &task{Followed: true}) // A group would linger for more.
		}
	}
	batches := d.start()
	require.Len(t, batches, shards)
	for _, b := range batches {
		require.Len(t, b.Tasks, 3)
	}
}

func TestHeldMessagesAreNotChained(t *testing.T) {
	t.Parallel()
	d := chainDriver()
	d.addTasks(&source{Origin: scheduler.Held}, 3)
	batches := d.start()
	require.Len(t, batches, 1)
	require.Len(t, batches[0].Tasks, 1)
}
