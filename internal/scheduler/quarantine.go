package scheduler

// suspectsPerShard is how many messages at the front of a shard are suspects after a crash. If the message to blame
// is further back, every restart gets this much closer to it.
const suspectsPerShard = 100

// maxTrackedShards bounds the memory for past assignments. Forgetting a shard only makes its front suspect again.
const maxTrackedShards = 10_000

// quarantine decides which messages may have been in flight when an instance crashed. Those are the first unprocessed
// ones of a shard that this instance has taken over, and of the held messages. An unordered subscriber can redeliver
// them at any time.
type quarantine struct {
	recentCrash bool
	cleared     map[uint64]int // Messages processed here, by shard.
}

// heldShard is the shard that held messages count as.
const heldShard = 0

// SetRecentCrash says whether an instance of the handler has crashed recently.
func (s *Scheduler[T]) SetRecentCrash(recent bool) {
	if recent && !s.quarantine.recentCrash {
		delete(s.quarantine.cleared, heldShard)
	}
	s.quarantine.recentCrash = recent
}

func (q *quarantine) suspects(origin Origin, shard uint64) bool {
	return q.recentCrash && (origin == Unordered || q.cleared[shard] < suspectsPerShard)
}

func (q *quarantine) survived(origin Origin, shard uint64) {
	if origin == Unordered {
		return
	}
	if q.cleared == nil || len(q.cleared) > maxTrackedShards {
		q.cleared = map[uint64]int{}
	}
	q.cleared[shard]++
}
