package sim_test

import (
	"hash/crc32"
	"math/rand/v2"
	"sync"
	"time"
)

// decision identifies a recurring random choice, such as whether instance 2 crashes before a commit.
type decision struct{ who, what, where string }

// dice has a random stream for each decision, so that the order in which goroutines run changes as few as possible.
type dice struct {
	seed uint64

	mu      sync.Mutex
	streams map[decision]*rand.Rand
}

func newDice(seed uint64) *dice { return &dice{seed: seed, streams: map[decision]*rand.Rand{}} }

// roll returns a number in [0, 1).
func (d *dice) roll(about decision) float64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	stream := d.streams[about]
	if stream == nil {
		hash := crc32.ChecksumIEEE([]byte(about.who + about.what + about.where))
		stream = rand.New(rand.NewPCG(d.seed, uint64(hash)))
		d.streams[about] = stream
	}
	return stream.Float64()
}

func (d *dice) upTo(limit time.Duration, about decision) time.Duration {
	return time.Duration(d.roll(about) * float64(limit))
}
