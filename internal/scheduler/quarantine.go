package scheduler

// suspectsPerShard is how many messages at the front of a shard are suspects after a crash. If the message to blame
// is further back, every restart gets this much closer to it.
const suspectsPerShard = 100

// quarantine decides which messages may have been in flight when an instance crashed. Those are the first unprocessed
// ones of each shard, and of the held messages. An unordered subscriber can redeliver them at any time.
type quarantine struct {
	recentCrash bool
	cleared     map[uint64]int // Messages processed since, by shard. Held messages count as shard 0.
}

// SetRecentCrash says whether an instance of the handler has crashed recently.
func (s *Scheduler[T]) SetRecentCrash(recent bool) {
	if recent != s.quarantine.recentCrash {
		s.quarantine = quarantine{recentCrash: recent, cleared: map[uint64]int{}}
	}
}

func (q *quarantine) suspects(origin Origin, shard uint64) bool {
	return q.recentCrash && (origin == Unordered || q.cleared[shard] < suspectsPerShard)
}

func (q *quarantine) survived(origin Origin, shard uint64) {
	if q.recentCrash && origin != Unordered {
		q.cleared[shard]++
	}
}
