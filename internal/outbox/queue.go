package outbox

import "time"

const (
	maxJobs      = 512
	maxExtraJobs = 64 // Beyond this many jobs, a topic gets only one, so that hanging topics leave room for others.

	// reservedRecheck is how often a lane is checked whose due outputs wait for a reserved one.
	reservedRecheck = 100 * time.Millisecond
)

// laneKey identifies a lane: the outputs of an entity, or a single output that has no entity.
type laneKey struct {
	entity string
	number int64
}

func (h header) lane() laneKey {
	if h.entity != "" {
		return laneKey{entity: h.entity}
	}
	return laneKey{number: h.number}
}

type laneState uint8

const (
	laneReady laneState = iota
	laneWaiting
	laneInFlight
)

// lane is a sequence of outputs that must be published in order. It takes the same memory however long it is.
type lane struct {
	head    header // The oldest output that is known. It decides in which topic's queue the lane is.
	state   laneState
	dueAt   time.Time // While waiting.
	lastDue int64     // The highest number that was seen to be due.
	missed  *header   // An output that was found while the lane was in flight.
	long    bool      // Outputs remained after the last one that was published.

	// strikes counts the retries of head that failed although the topic had accepted other outputs since the attempt
	// before. Only such retries lengthen the backoff, so that outputs are due soon after an outage.
	strikes  int
	accepted int // The topic's count of accepted outputs at the last refusal.
}

// queue decides which lanes the relay publishes next. It has no goroutine, lock, clock or I/O.
type queue struct {
	lanes  map[laneKey]*lane
	topics map[string]*topicQueue
	jobs   int
}

func newQueue() *queue {
	return &queue{lanes: map[laneKey]*lane{}, topics: map[string]*topicQueue{}}
}

// add takes note of a stored output. Adding one several times, or one that is gone, is harmless.
func (q *queue) add(h header, now time.Time) {
	if h.reserved() { // The scanner finds it again if it is released or its reservation expires.
		return
	}
	l := q.lanes[h.lane()]
	if l == nil {
		q.place(&lane{head: h, lastDue: h.number}, now)
		return
	}
	l.lastDue = max(l.lastDue, h.number)
	isNewHead := h.number < l.head.number || h.isHead && h.id() != l.head.id()
	switch {
	case l.state == laneInFlight:
		if h.id() != l.head.id() { // The job reads its head again. Kept here, it would take a place in the next batch.
			l.missed = &h
		}
	case isNewHead:
		q.topics[l.head.topic].remove(l)
		q.place(&lane{head: h, lastDue: l.lastDue}, now)
	case l.state == laneWaiting && h.due():
		q.topics[l.head.topic].wait(l, now)
	}
}

// place puts a lane into the queue of its head's topic.
func (q *queue) place(l *lane, now time.Time) {
	t := q.topics[l.head.topic]
	if t == nil {
		t = newTopicQueue()
		q.topics[l.head.topic] = t
	}
	q.lanes[l.head.lane()] = l
	if dropped := t.admit(l, now); dropped != nil {
		delete(q.lanes, dropped.head.lane())
	}
}

// refill adds a page of the table, read from the start of a topic's overflow.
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
	topic string
	lanes []lane // Copies, because the job runs on another goroutine.
	probe bool
	slow  bool // The topic's calls take longer than slowCall.
	trial bool // See [relay.standBy].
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
			lanes := q.take(t, now)
			if len(lanes) == 0 {
				break
			}
			assignments = append(assignments, q.assign(name, lanes))
		}
	}
	return assignments
}

func (q *queue) take(t *topicQueue, now time.Time) []*lane {
	if !t.health.isOpen() {
		return t.takeBatch()
	}
	if t.jobs > 0 || now.Before(t.health.nextProbe) {
		return nil
	}
	// A run of bad outputs looks like an outage. Every other probe is the newest output, so that it need not wait for them.
	preferNewest := t.health.probes%2 == 0
	if preferNewest && t.newest != nil {
		l := &lane{head: *t.newest}
		t.newest = nil
		if q.lanes[l.head.lane()] == nil {
			q.lanes[l.head.lane()] = l
			return []*lane{l}
		}
	}
	return t.takeProbe(preferNewest)
}

func (q *queue) assign(topic string, lanes []*lane) assignment {
	t := q.topics[topic]
	a := assignment{topic: topic, probe: t.health.isOpen(), lanes: make([]lane, len(lanes))}
	a.slow = t.health.latency > slowCall
	for i, l := range lanes {
		l.state = laneInFlight
		a.lanes[i] = *l
		if l.head.attempts > 0 && l.accepted != t.health.accepted {
			a.lanes[i].strikes++
		}
	}
	q.jobs++
	t.jobs++
	t.jobsOfKind[lanes[0].kind()]++
	return a
}

// outcome is the result of a job.
type outcome struct {
	assignment assignment
	heads      map[laneKey]header // The oldest output of each lane that is not empty now.
	published  int
	refused    map[laneKey]bool // The value is true if the output itself is known to be at fault.
	collided   bool             // Another instance had deleted a published output already.
	tooLarge   bool             // The batch failed as a whole, or exceeded its limit of bytes.

	largestCall call // Zero if no call succeeded.
}

// call is a successful call of the publisher.
type call struct {
	outputs int
	took    time.Duration
}

// finish puts the lanes of a completed job back.
func (q *queue) finish(o outcome, now time.Time) {
	t := q.topics[o.assignment.topic]
	q.jobs--
	t.jobs--
	t.jobsOfKind[o.assignment.lanes[0].kind()]--
	unexplained := 0
	for _, assigned := range o.assignment.lanes {
		key := assigned.head.lane()
		l := q.lanes[key]
		delete(q.lanes, key)
		if atFault, refused := o.refused[key]; refused {
			if !atFault && assigned.strikes == l.strikes {
				unexplained++
			}
			l.strikes, l.accepted = assigned.strikes, t.health.accepted
		}
		head, exists := o.heads[key]
		switch {
		case exists && (!head.reserved() || l.lastDue > head.number):
			l.advance(head)
			q.place(l, now)
		case l.missed != nil: // It may have been committed after the job's last read.
			q.add(*l.missed, now)
		}
	}
	t.health.record(o, unexplained, now)
}

func (l *lane) advance(head header) {
	if head.id() != l.head.id() {
		l.strikes, l.long = 0, true
	}
	if head.reserved() {
		head.wait = min(head.wait, reservedRecheck)
	}
	l.head, l.missed = head, nil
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
