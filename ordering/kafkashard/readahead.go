package kafkashard

import "sync"

// readAhead keeps the unacknowledged records of a partition within PrefetchBytes, by pausing its fetches.
type readAhead struct {
	maxBytes                    int
	pauseFetches, resumeFetches func()

	mu     sync.Mutex // guards what follows
	bytes  int        // the total size of the unacknowledged records
	paused bool
}

// regulate pauses the fetches above the limit, and resumes them at three quarters of it. The caller holds mu.
func (r *readAhead) regulate() {
	switch {
	case !r.paused && r.bytes > r.maxBytes:
		r.paused = true
		r.pauseFetches()
	case r.paused && r.bytes <= r.maxBytes/4*3:
		r.paused = false
		r.resumeFetches()
	}
}

func (r *readAhead) isPaused(int) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.paused
}
