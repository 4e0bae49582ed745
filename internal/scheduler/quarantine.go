package scheduler

import "time"

// suspectsPerShard is how many messages at the front of a shard are suspects after a crash. If the message to blame
// is further back, every restart gets this much closer to it.
const suspectsPerShard = 100

// maxTrackedShards bounds the memory for past assignments. Forgetting a shard only makes its front suspect again.
const maxTrackedShards = 10_000

// quarantine decides which messages may have been in flight when an instance crashed. The suspects are the first
// unprocessed messages of each shard that this instance has taken over, and the first held messages. Every message of
// an unordered subscriber is a suspect, because such a subscriber can redeliver at any time.
type quarantine struct {
	recentCrash bool
	noticedAt   time.Time
	cleared     map[uint64]int // How many messages this instance has processed, by shard.
}

// heldShard is the shard ID under which the quarantine counts held messages.
const heldShard = 0

// SetRecentCrash says whether an instance of the handler has crashed recently.
func (s *Scheduler[T]) SetRecentCrash(now time.Time, recent bool) {
	if recent && !s.quarantine.recentCrash {
		s.quarantine.noticedAt = now
		delete(s.quarantine.cleared, heldShard)
	}
	s.quarantine.recentCrash = recent
}

// NoteFront says when the oldest unacked message of a shard was published. If that was after the crash, nothing in the
// shard was in flight then. A time in the future proves nothing.
func (s *Scheduler[T]) NoteFront(now time.Time, source *Source[T], published time.Time) {
	if q := &s.quarantine; q.recentCrash && published.After(q.noticedAt) && !published.After(now) {
		q.cleared[source.ShardID] = suspectsPerShard
	}
}

func (q *quarantine) suspects(origin Origin, shard uint64) bool {
	return q.recentCrash && (origin == Unordered || q.cleared[shard] < suspectsPerShard)
}

func (q *quarantine) survived(origin Origin, shard uint64) {
	if origin == Unordered {
		return
	}
	if len(q.cleared) > maxTrackedShards {
		clear(q.cleared)
	}
	q.cleared[shard]++
}
