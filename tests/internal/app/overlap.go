package app

import (
	"sync/atomic"
	"time"
)

// Overlap finds out whether a handler runs several messages of a shard at once. It keeps a test of Concurrency from
// passing because the option has had no effect. It is safe for concurrent use.
type Overlap struct {
	running atomic.Int64
	isSeen  atomic.Bool
}

// Watch is for the handler of a topic with that many shards. It prolongs each call until an overlap has been seen.
func (o *Overlap) Watch(shards int64) {
	if o.IsSeen() {
		return
	}
	if o.running.Add(1) > shards {
		o.isSeen.Store(true)
	}
	time.Sleep(50 * time.Millisecond)
	o.running.Add(-1)
}

// IsSeen reports whether more calls have run at once than there are shards.
func (o *Overlap) IsSeen() bool { return o.isSeen.Load() }
