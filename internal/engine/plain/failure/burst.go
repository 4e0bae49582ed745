package failure

import (
	"sync"
	"time"
)

// A shard has room for about 100 failing messages, and each stays for 12 s. So a burst of undecodable events would keep
// the healthy ones out for minutes. Once retries have proved useless for such events, further ones are retried only once.
//
// No other failure is treated like that, not even data that the database refuses. A faulty migration makes every message
// fail in that way, and the whole backlog would be poisoned before anybody could repair the table.

const (
	// burstAfter is how many undecodable messages must be poisoned, with no successful retry of one in between.
	burstAfter = 10

	// burstLasts is how long after the last of those messages they are forgotten.
	burstLasts = time.Minute
)

// burst counts a handler's undecodable messages that retries have not helped. It is safe for concurrent use.
type burst struct {
	mu       sync.Mutex
	poisoned int
	until    time.Time
}

// noteLastFailure is called when a message is done, with the verdict on its last failed attempt, if it had one.
func (b *burst) noteLastFailure(v verdict, isPoisoned bool) {
	if !v.isUndecodable {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if !isPoisoned || time.Now().After(b.until) {
		b.poisoned = 0
	}
	if isPoisoned {
		b.poisoned, b.until = b.poisoned+1, time.Now().Add(burstLasts)
	}
}

// includes reports whether a single retry is enough after a failure with the verdict.
func (b *burst) includes(v verdict) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return v.isUndecodable && b.poisoned >= burstAfter && time.Now().Before(b.until)
}
