package outbox

import (
	"sync"
	"time"
)

const (
	// A topic's breaker opens after this many refusals in a row.
	minTolerance = 16
	maxTolerance = 1024

	probeInterval = 500 * time.Millisecond

	// Unless a publisher says which part of a failed batch arrived, all of it is published again. To keep such
	// duplicates rare, batches begin only after a run of successes, and then grow with it.
	warmUp   = 16
	maxBatch = 250

	maxBackoff       = 5 * time.Minute
	maxOutageBackoff = 10 * time.Second
)

// topicHealth is the relay's circuit breaker and batch size for one topic.
type topicHealth struct {
	accepted  int
	streak    int // Accepted outputs that count towards the batch size.
	refusals  int // In a row.
	tolerance int
	probes    int
	nextProbe time.Time
}

func (h *topicHealth) isOpen() bool { return h.refusals >= h.tolerance }

func (h *topicHealth) batchSize() int { return min(max(1, h.streak-warmUp), maxBatch) }

// accept closes the breaker. It may have opened for a run of bad outputs, so it tolerates a longer run next time.
func (h *topicHealth) accept(outputs int) {
	if h.isOpen() {
		h.tolerance = min(8*h.tolerance, maxTolerance)
	}
	h.refusals, h.probes = 0, 0
	h.accepted += outputs
	h.streak += outputs
}

// record counts a job. Unexplained refusals are those for which the topic may be at fault.
func (h *topicHealth) record(o outcome, unexplained int, now time.Time) {
	if o.published > 0 {
		h.accept(o.published)
	} else {
		h.refusals += unexplained
	}
	switch {
	case h.isOpen(), o.tooLarge && len(o.refused) > 0:
		h.streak = 0
	case o.tooLarge:
		h.streak = min(h.streak, warmUp+o.published/2)
	}
	if o.assignment.probe && len(o.refused) > 0 {
		h.probes++
		h.nextProbe = now.Add(probeInterval)
	}
}

// backoff returns the time until a refused output is retried. It doubles with each strike; see [lane]. Without strikes
// it grows by a second every 30 attempts, for a bad output that is alone in its topic.
func backoff(attempts, strikes int) time.Duration {
	duringOutage := min(time.Duration(1+attempts/30)*time.Second, maxOutageBackoff)
	return max(duringOutage, min(time.Second<<min(strikes, 10), maxBackoff))
}

// directTolerance is the number of refusals in a row after which handoffs leave their outputs to the relay.
const directTolerance = 8

// directHealth is the circuit breaker of direct publishing, for a handler's one topic. It keeps messages from waiting
// for a broker that is down. It is safe for concurrent use.
type directHealth struct {
	mu        sync.Mutex
	refusals  int
	nextProbe time.Time
	accepted  *string // The topic, if it has accepted an output since the relay last asked.
}

func (h *directHealth) allow() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.refusals < directTolerance {
		return true
	}
	if time.Now().Before(h.nextProbe) {
		return false
	}
	h.nextProbe = time.Now().Add(hangTimeout) // The probe's result sets it again.
	return true
}

func (h *directHealth) refuse(took time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.refusals++
	h.nextProbe = time.Now().Add(max(reservation, 10*took)) // A probe blocks its message.
}

func (h *directHealth) accept(topic string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.refusals, h.accepted = 0, &topic
}

func (h *directHealth) reset() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.refusals = 0
}

func (h *directHealth) takeAccepted() (topic *string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	topic, h.accepted = h.accepted, nil
	return topic
}
