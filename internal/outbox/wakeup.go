package outbox

import (
	"sync"
	"sync/atomic"
	"time"
)

// commitPatience is how long the relay polls quickly for messages whose transaction may have been rolled back.
const commitPatience = 10 * time.Second

// wakeup tells the relay about outputs of its own process. It is safe for concurrent use.
type wakeup struct {
	signal chan struct{}
	used   atomic.Bool // This process has left an output to the relay.

	mu       sync.Mutex
	expected int
	deadline time.Time
}

func (w *wakeup) wake() {
	w.used.Store(true)
	select {
	case w.signal <- struct{}{}:
	default:
	}
}

// expectCommit announces outputs in a transaction that is still open. A caller's transaction has no commit hook, so
// the relay polls quickly until it has published as many.
func (w *wakeup) expectCommit(outputs int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Now().After(w.deadline) {
		w.expected = 0
	}
	w.expected += outputs
	w.deadline = time.Now().Add(commitPatience)
	w.wake()
}

func (w *wakeup) published(outputs int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.expected = max(0, w.expected-outputs)
}

func (w *wakeup) expectsCommit() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.expected > 0 && time.Now().Before(w.deadline)
}
