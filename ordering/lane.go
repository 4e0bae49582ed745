package ordering

import (
	"fmt"

	"github.com/cespare/xxhash/v2"
)

// Lane returns a number from 0 to n-1 for key, to spread the work of a shard over n workers. It is independent of the
// hashes that choose shards, which would leave most lanes empty, and moves as few keys as possible when n changes.
// The result is the same in every release. Lane panics if n is not positive.
func Lane(key string, n int) int {
	if n <= 0 {
		panic(fmt.Sprintf("ordering.Lane: n is %d, must be at least 1", n))
	}
	// This is the jump consistent hash of Lamping and Veach.
	const seed = 0x6c616e65
	state := xxhash.Sum64String(key) ^ seed
	var lane int64
	for next := int64(0); next < int64(n); {
		lane = next
		state = state*2862933555777941757 + 1
		next = int64(float64(lane+1) * (float64(1<<31) / float64(state>>33+1)))
	}
	return int(lane)
}
