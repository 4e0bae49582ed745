package outbox

import (
	"slices"
	"sync"
	"time"
)

const (
	jobsPerTopic = 8
	maxReady     = 2 * tailPage
	maxWaiting   = 10_000
)

// jobKind classifies streams. All streams of one job are of the same kind.
type jobKind uint8

const (
	entityJob jobKind = iota
	keylessJob
	entityRetryJob
	keylessRetryJob
)

// jobLimits bounds a topic's concurrent jobs of each kind. Outputs without an entity use one job, which keeps their
// order while none is refused. Retried outputs are the oldest and go first, so without a limit, retries that fail
// slowly would occupy every job.
var jobLimits = [...]int{entityJob: jobsPerTopic, keylessJob: 1, entityRetryJob: 2, keylessRetryJob: 1}

func (s *stream) kind() jobKind {
	keyless, retry := s.head.entity == "", s.head.attempts > 0
	switch {
	case keyless && retry:
		return keylessRetryJob
	case retry:
		return entityRetryJob
	case keyless:
		return keylessJob
	default:
		return entityJob
	}
}

// topicQueue holds the streams whose next output is for one topic. Topics share no capacity, so a topic that refuses or
// hangs delays only itself.
type topicQueue struct {
	ready   []*stream // Sorted by number.
	waiting map[*stream]struct{}
	nextDue time.Time // No waiting stream is due before it.

	overflow *span   // The numbers of due outputs that did not fit into ready. They are reread when there is room.
	newest   *header // The newest output in overflow, until the circuit breaker uses it as a probe.

	jobs       int
	jobsOfKind [len(jobLimits)]int
	health     topicHealth
}

func newTopicQueue() *topicQueue {
	return &topicQueue{waiting: map[*stream]struct{}{}, health: topicHealth{tolerance: minTolerance, fitting: maxBatch}}
}

func (t *topicQueue) idle() bool {
	return t.jobs == 0 && len(t.ready) == 0 && len(t.waiting) == 0 && t.overflow == nil
}

func (t *topicQueue) needsRefill() bool {
	return t.overflow != nil && len(t.ready) <= maxReady-tailPage
}

// admit adds a stream, and returns the stream that was dropped for lack of room, if any.
func (t *topicQueue) admit(s *stream, now time.Time) (dropped *stream) {
	switch {
	case !s.head.due() && len(t.waiting) >= maxWaiting:
		return s // The sweep finds it again.
	case !s.head.due():
		t.wait(s, now.Add(s.head.wait))
		return nil
	case t.overflow != nil && s.head.number >= t.overflow.from:
		t.spill(s.head)
		return s
	}
	t.makeReady(s)
	if len(t.ready) <= maxReady {
		return nil
	}
	dropped = t.takeAt(len(t.ready) - 1)
	t.spill(dropped.head)
	return dropped
}

func (t *topicQueue) spill(h header) {
	switch {
	case t.overflow == nil:
		t.overflow, t.newest = &span{h.number, h.number}, &h
	case h.number > t.overflow.to:
		t.overflow.to, t.newest = h.number, &h
	default:
		t.overflow.from = min(t.overflow.from, h.number)
	}
}

func (t *topicQueue) makeReady(s *stream) {
	at, _ := slices.BinarySearchFunc(t.ready, s, func(a, b *stream) int { return byNumber(a.head, b.head) })
	s.state, t.ready = streamReady, slices.Insert(t.ready, at, s)
}

func (t *topicQueue) wait(s *stream, until time.Time) {
	if len(t.waiting) == 0 || until.Before(t.nextDue) {
		t.nextDue = until
	}
	s.state, s.dueAt, t.waiting[s] = streamWaiting, until, struct{}{}
}

func (t *topicQueue) remove(s *stream) {
	delete(t.waiting, s)
	if at := slices.Index(t.ready, s); at >= 0 {
		t.takeAt(at)
	}
}

func (t *topicQueue) takeAt(index int) *stream {
	s := t.ready[index]
	t.ready = slices.Delete(t.ready, index, index+1)
	return s
}

// promote makes waiting streams ready when they are due. While the breaker is open, no output is probed again before all
// others have been.
func (t *topicQueue) promote(now time.Time) {
	othersFirst := t.health.isOpen() && len(t.ready) > 0
	if len(t.waiting) == 0 || now.Before(t.nextDue) || othersFirst {
		return
	}
	t.nextDue = now.Add(maxBackoff)
	for s := range t.waiting {
		if !s.dueAt.After(now) {
			delete(t.waiting, s)
			t.makeReady(s)
		} else if s.dueAt.Before(t.nextDue) {
			t.nextDue = s.dueAt
		}
	}
}

// takeBatch removes the streams for one job. Entities are spread over the free jobs, because many publishers send a
// batch one message at a time.
func (t *topicQueue) takeBatch() []*stream {
	first := slices.IndexFunc(t.ready, func(s *stream) bool { return t.jobsOfKind[s.kind()] < jobLimits[s.kind()] })
	if first < 0 || t.jobs == jobsPerTopic {
		return nil
	}
	kind, size := t.ready[first].kind(), t.health.batchSize()
	if kind == entityJob {
		size = min(size, (len(t.ready)-1)/(jobsPerTopic-t.jobs)+1)
	}
	var batch []*stream
	t.ready = slices.DeleteFunc(t.ready, func(s *stream) bool {
		fits := len(batch) < size && s.kind() == kind
		if fits {
			batch = append(batch, s)
		}
		return fits
	})
	return batch
}

// takeProbe removes the newest or the oldest ready stream.
func (t *topicQueue) takeProbe(newest bool) []*stream {
	switch {
	case len(t.ready) == 0:
		return nil
	case newest:
		return []*stream{t.takeAt(len(t.ready) - 1)}
	default:
		return []*stream{t.takeAt(0)}
	}
}

const (
	// A topic's breaker opens after this many refusals in a row.
	minTolerance = 16
	maxTolerance = 1024

	probeInterval = 500 * time.Millisecond

	// Unless a publisher says which part of a failed batch arrived, all of it is published again. To keep such
	// duplicates rare, batches begin only after a run of successes, and then grow with it.
	warmUp   = 16
	maxBatch = 250

	// A batch may take batchTimeFactor times as long as one output, within these bounds. A publish that takes
	// minBatchTime can still finish during a shutdown, and one that takes maxBatchTime does not yet count as hanging.
	batchTimeFactor = 4
	minBatchTime    = shutdownTime / 2
	maxBatchTime    = hangTimeout - 7*time.Second

	maxBackoff       = 5 * time.Minute
	maxOutageBackoff = 10 * time.Second
)

// topicHealth is the relay's circuit breaker and batch size for one topic.
type topicHealth struct {
	accepted  int
	streak    int // Accepted outputs that count towards the batch size.
	refusals  int // Consecutive refusals. The breaker is open once they reach tolerance.
	tolerance int
	probes    int
	nextProbe time.Time
	latency   time.Duration // How long a publish of one output takes.
	fitting   int           // How many outputs a call is sure to publish in time, up to maxBatch.
}

func (h *topicHealth) isOpen() bool { return h.refusals >= h.tolerance }

func (h *topicHealth) batchSize() int { return max(1, min(h.streak-warmUp, h.fitting)) }

// accept counts published outputs and closes the breaker. A series of invalid outputs may have opened the breaker, so
// it tolerates more refusals before it opens again.
func (h *topicHealth) accept(outputs int) {
	if h.isOpen() {
		h.tolerance = min(8*h.tolerance, maxTolerance)
	}
	h.refusals, h.probes = 0, 0
	h.accepted += outputs
	h.streak += outputs
}

// record updates the breaker and the batch size with a job's outcome. Unexplained refusals are those for which the
// topic may be at fault.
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
	if o.largestCall.outputs > 0 {
		h.limitBatchTime(o.largestCall)
	}
	if o.assignment.probe && len(o.refused) > 0 {
		h.probes++
		h.nextProbe = now.Add(probeInterval)
	}
}

// limitBatchTime caps the size of the next batch so that it is published in time, even if the publisher sends outputs
// one by one. If the broker takes a batch as fast as one output, batches go on growing, however slow that broker is.
func (h *topicHealth) limitBatchTime(c call) {
	if c.outputs == 1 || c.took < h.latency {
		h.latency = c.took
	}
	limit := min(max(batchTimeFactor*h.latency, minBatchTime), maxBatchTime)
	h.fitting = int(min(time.Duration(c.outputs)*limit/max(c.took, 1), maxBatch))
}

// backoff returns the time until a refused output is retried. It doubles with each strike, which is a refusal while the
// topic accepts other outputs. An invalid output that is alone in its topic gets no strikes, so the backoff also grows
// by a second every 30 attempts.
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
	// This publish is the probe. Allow no other until its result is known, or until it counts as hanging.
	h.nextProbe = time.Now().Add(hangTimeout)
	return true
}

func (h *directHealth) refuse(took time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.refusals++
	// A probe delays the message whose outputs it publishes, so probe less often if refusals are slow.
	h.nextProbe = time.Now().Add(max(reservation, 10*took))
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
