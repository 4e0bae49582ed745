package outbox

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
)

const (
	// stuckFor is how long after its last refusal an output is offered to other instances.
	stuckFor = 2 * membership.Patience

	// maxStuck bounds the outputs in a heartbeat, and so the trials of other instances.
	maxStuck = 8
)

// failure is an output that this instance has tried to publish, so far without success.
type failure struct {
	topic     string
	since     time.Time // The start of the first call.
	refusedAt time.Time // Zero during a call.
	invalid   bool      // No instance could publish it.
}

// failures tracks the relay's unsuccessful calls. It is safe for concurrent use.
type failures struct {
	mu      sync.Mutex
	outputs map[rowID]failure
}

func (f *failures) begin(h header) {
	f.mu.Lock()
	defer f.mu.Unlock()
	entry, exists := f.outputs[h.id()]
	if !exists {
		entry = failure{topic: h.topic, since: time.Now()}
	}
	entry.refusedAt = time.Time{}
	f.outputs[h.id()] = entry
}

// end takes the refusal of an output, or nil if it was published.
func (f *failures) end(h header, refusal *refusalError) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if refusal == nil {
		delete(f.outputs, h.id())
		return
	}
	entry := f.outputs[h.id()]
	entry.refusedAt, entry.invalid = time.Now(), refusal.invalid
	f.outputs[h.id()] = entry
}

func (f *failures) has(h header) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	_, exists := f.outputs[h.id()]
	return exists
}

// stuck returns the number of one stuck output per topic. The choice varies, because some may be bad for any instance.
func (f *failures) stuck(now time.Time) []int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	byTopic := map[string]int64{}
	for id, entry := range f.outputs {
		inCall, idle := entry.refusedAt.IsZero(), now.Sub(entry.refusedAt)
		switch {
		case !inCall && idle > maxBackoff+stuckFor:
			delete(f.outputs, id)
		case !inCall && idle > stuckFor, entry.invalid, now.Sub(entry.since) < membership.Patience:
		case len(byTopic) < maxStuck:
			byTopic[entry.topic] = id.number
		}
	}
	return slices.Collect(maps.Values(byTopic))
}
