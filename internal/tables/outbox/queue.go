package outbox

import "time"

const (
	maxJobs      = 512
	maxExtraJobs = 64 // Beyond this many jobs, a topic gets only one, so that hanging topics leave room for others.

	// reservedRecheck is how often the relay checks a stream in which due outputs wait behind a reserved output.
	reservedRecheck = 100 * time.Millisecond
)

// streamKey identifies a stream: the outputs of an entity, or a single output that has no entity.
type streamKey struct {
	entity string
	number int64
}

func (h header) stream() streamKey {
	if h.entity != "" {
		return streamKey{entity: h.entity}
	}
	return streamKey{number: h.number}
}

type streamState uint8

const (
	streamReady streamState = iota
	streamWaiting
	streamInFlight
)

// stream is a sequence of outputs that must be published in order. It takes the same memory however long it is.
type stream struct {
	head    header // The oldest output that is known. It decides in which topic's queue the stream is.
	state   streamState
	dueAt   time.Time // When the state streamWaiting ends.
	lastDue int64     // The highest number that was seen to be due.
	missed  *header   // An output that was found while the stream was in flight.
	long    bool      // The stream has had more than one output, so jobs read several at a time.

	// strikes counts the retries of head that failed although the topic had accepted other outputs since the attempt
	// before. Only such retries lengthen the backoff, so that outputs are due soon after an outage.
	strikes  int
	accepted int // The topic's count of accepted outputs at the last refusal.
}

// queue decides which streams the relay publishes next. It has no goroutine, lock, clock or I/O.
type queue struct {
	streams map[streamKey]*stream
	topics  map[string]*topicQueue
	jobs    int
}

func newQueue() *queue {
	return &queue{streams: map[streamKey]*stream{}, topics: map[string]*topicQueue{}}
}

// add takes note of a stored output. Adding one several times, or one that is gone, is harmless.
func (q *queue) add(h header, now time.Time) {
	if h.reserved() {
		// The scanner finds the output again if it is released or its reservation expires.
		return
	}
	s := q.streams[h.stream()]
	if s == nil {
		q.place(&stream{head: h, lastDue: h.number}, now)
		return
	}
	s.lastDue = max(s.lastDue, h.number)
	isNewHead := h.number < s.head.number || h.isHead && h.id() != s.head.id()
	switch {
	case s.state == streamInFlight:
		// The running job rereads the stream's head itself. If the head were recorded as missed, it would be queued
		// again after its publish, and waste room in the next batch.
		if h.id() != s.head.id() {
			s.missed = &h
		}
	case isNewHead:
		q.topics[s.head.topic].remove(s)
		q.place(&stream{head: h, lastDue: s.lastDue}, now)
	case s.state == streamWaiting && h.due():
		q.topics[s.head.topic].wait(s, now)
	}
}

// place puts a stream into the queue of its head's topic.
func (q *queue) place(s *stream, now time.Time) {
	t := q.topics[s.head.topic]
	if t == nil {
		t = newTopicQueue()
		q.topics[s.head.topic] = t
	}
	q.streams[s.head.stream()] = s
	if dropped := t.admit(s, now); dropped != nil {
		delete(q.streams, dropped.head.stream())
	}
}

// refill queues outputs for which the topic had no room earlier. Page has the rows from the start of the topic's
// overflow.
func (q *queue) refill(consumer, topic string, page []header, now time.Time) {
	t := q.topics[topic]
	end := t.overflow.to
	if len(page) == 0 || page[len(page)-1].number >= end {
		t.overflow = nil
	} else {
		t.overflow.from = page[len(page)-1].number + 1
	}
	for _, h := range page {
		if h.consumer == consumer && h.topic == topic && h.number <= end {
			q.add(h, now)
		}
	}
}

// assignment is the work of one [job].
type assignment struct {
	topic   string
	streams []stream // Copies, because the job runs on another goroutine.
	probe   bool
	slow    bool // The topic's calls take longer than slowCall.
	trial   bool // See [relay.standBy].
}

// next returns the jobs to start now.
func (q *queue) next(now time.Time) []assignment {
	var assignments []assignment
	for name, t := range q.topics {
		if t.idle() {
			delete(q.topics, name)
			continue
		}
		t.promote(now)
		for q.jobs < maxExtraJobs || t.jobs == 0 && q.jobs < maxJobs {
			streams := q.take(t, now)
			if len(streams) == 0 {
				break
			}
			assignments = append(assignments, q.assign(name, streams))
		}
	}
	return assignments
}

func (q *queue) take(t *topicQueue, now time.Time) []*stream {
	if !t.health.isOpen() {
		return t.takeBatch()
	}
	if t.jobs > 0 || now.Before(t.health.nextProbe) {
		return nil
	}
	// A series of invalid outputs opens the breaker as an outage does. So every second probe tries the newest output,
	// and new outputs need not wait until all the invalid ones have been probed.
	preferNewest := t.health.probes%2 == 0
	if preferNewest && t.newest != nil {
		s := &stream{head: *t.newest}
		t.newest = nil
		if q.streams[s.head.stream()] == nil {
			q.streams[s.head.stream()] = s
			return []*stream{s}
		}
	}
	return t.takeProbe(preferNewest)
}

func (q *queue) assign(topic string, streams []*stream) assignment {
	t := q.topics[topic]
	a := assignment{topic: topic, probe: t.health.isOpen(), streams: make([]stream, len(streams))}
	a.slow = t.health.latency > slowCall
	for i, s := range streams {
		s.state = streamInFlight
		a.streams[i] = *s
		if s.head.attempts > 0 && s.accepted != t.health.accepted {
			a.streams[i].strikes++
		}
	}
	q.jobs++
	t.jobs++
	t.jobsOfKind[streams[0].kind()]++
	return a
}

// outcome is the result of a job.
type outcome struct {
	assignment assignment
	heads      map[streamKey]header // The oldest output of each stream that is not empty now.
	published  int
	refused    map[streamKey]bool // The value is true if the output itself is known to be at fault.
	collided   bool               // Another instance had deleted a published output already.
	tooLarge   bool               // The batch failed as a whole, or exceeded its limit of bytes.

	largestCall call // Zero if no call succeeded.
}

// call is a successful call of the publisher.
type call struct {
	outputs int
	took    time.Duration
}

// finish queues the streams of a completed job again if they still have outputs, and updates the topic's health.
func (q *queue) finish(o outcome, now time.Time) {
	t := q.topics[o.assignment.topic]
	q.jobs--
	t.jobs--
	t.jobsOfKind[o.assignment.streams[0].kind()]--
	unexplained := 0
	for _, assigned := range o.assignment.streams {
		key := assigned.head.stream()
		s := q.streams[key]
		delete(q.streams, key)
		if atFault, refused := o.refused[key]; refused {
			if !atFault && assigned.strikes == s.strikes {
				unexplained++
			}
			s.strikes, s.accepted = assigned.strikes, t.health.accepted
		}
		head, exists := o.heads[key]
		switch {
		case exists && (!head.reserved() || s.lastDue > head.number):
			s.advance(head)
			q.place(s, now)
		case s.missed != nil:
			// The output that was found during the job may have been committed after the job's last read.
			q.add(*s.missed, now)
		}
	}
	t.health.record(o, unexplained, now)
}

func (s *stream) advance(head header) {
	if head.id() != s.head.id() {
		s.strikes, s.long = 0, true
	}
	if head.reserved() {
		head.wait = min(head.wait, reservedRecheck)
	}
	s.head, s.missed = head, nil
}

// wakeAt returns when [queue.next] may have new work, or latest if that is sooner.
func (q *queue) wakeAt(now, latest time.Time) time.Time {
	for _, t := range q.topics {
		for _, at := range []time.Time{t.nextDue, t.health.nextProbe} {
			if at.After(now) && at.Before(latest) {
				latest = at
			}
		}
	}
	return latest
}
