package outbox

import (
	"math/rand/v2"
	"strconv"
	"testing"
	"time"
)

// queueModel runs a queue against a table in memory, on a virtual clock. Each output is announced only once, so the
// queue gets no help from the sweep.
type queueModel struct {
	queue   *queue
	now     time.Time
	rows    []header // By number.
	streams map[streamKey][]int64
	gone    map[int64]bool
	refuses func(header) bool

	refusals, mostStreams int
}

func newQueueModel(refuses func(header) bool) *queueModel {
	return &queueModel{
		queue: newQueue(), now: time.Unix(0, 0), refuses: refuses,
		streams: map[streamKey][]int64{}, gone: map[int64]bool{},
	}
}

func (m *queueModel) store(topic, entity string) int64 {
	h := header{number: int64(len(m.rows)), topic: topic, entity: entity}
	m.rows = append(m.rows, h)
	m.streams[h.stream()] = append(m.streams[h.stream()], h.number)
	m.queue.add(h, m.now)
	return h.number
}

func (m *queueModel) runFor(d time.Duration) {
	for end := m.now.Add(d); m.now.Before(end); {
		busy := m.refill()
		m.mostStreams = max(m.mostStreams, len(m.queue.streams))
		for _, a := range m.queue.next(m.now) {
			m.queue.finish(m.execute(a), m.now)
			busy = true
		}
		if !busy {
			m.now = m.queue.wakeAt(m.now, end)
		}
	}
}

func (m *queueModel) refill() (refilled bool) {
	for name, t := range m.queue.topics {
		if !t.needsRefill() {
			continue
		}
		var page []header
		for _, h := range m.rows[t.overflow.from:] {
			if !m.gone[h.number] && len(page) < tailPage {
				page = append(page, h)
			}
		}
		m.queue.refill("", name, page, m.now)
		refilled = true
	}
	return refilled
}

func (m *queueModel) execute(a assignment) outcome {
	o := outcome{assignment: a, heads: map[streamKey]header{}, refused: map[streamKey]bool{}}
	for _, s := range a.streams {
		key, wait := s.head.stream(), time.Duration(0)
		if len(m.streams[key]) == 0 {
			continue
		}
		head := &m.rows[m.streams[key][0]]
		switch {
		case head.topic != a.topic:
		case m.refuses(*head):
			wait, o.refused[key] = backoff(head.attempts, s.strikes), false
			head.attempts++
			m.refusals++
		default:
			m.gone[head.number], m.streams[key] = true, m.streams[key][1:]
			o.published++
		}
		if len(m.streams[key]) > 0 {
			next := m.rows[m.streams[key][0]]
			next.wait = wait
			o.heads[key] = next
		}
	}
	return o
}

func TestOutageIsProbedAndEndsWithOneSuccess(t *testing.T) {
	for backlog, recovery := range map[int]time.Duration{1: 11 * time.Second, 100: 2 * time.Second, 20_000: 2 * time.Second} {
		down := true
		m := newQueueModel(func(header) bool { return down })
		for i := range backlog {
			m.store("orders", strconv.Itoa(i))
		}
		m.runFor(10 * time.Minute)
		if m.refusals > 1250 || m.mostStreams > 4000 {
			t.Errorf("backlog %d: %d refusals in ten minutes, %d streams in memory", backlog, m.refusals, m.mostStreams)
		}
		down = false
		m.runFor(recovery)
		if len(m.gone) != backlog {
			t.Errorf("backlog %d: %d published %v after the outage", backlog, len(m.gone), recovery)
		}
	}
}

func TestNewOutputPassesBadOnesOfItsTopic(t *testing.T) {
	for _, bad := range []int{1, 550, 2500} {
		m := newQueueModel(func(h header) bool { return h.entity != "healthy" })
		for i := range bad {
			m.store("orders", strconv.Itoa(i))
		}
		for range 3 {
			number := m.store("orders", "healthy")
			m.runFor(1100 * time.Millisecond)
			if !m.gone[number] {
				t.Fatalf("output %d waits behind %d bad ones", number, bad)
			}
			m.runFor(3 * time.Second)
		}
	}
}

func TestBadOutputBacksOffWhileItsTopicWorks(t *testing.T) {
	m := newQueueModel(func(h header) bool { return h.entity == "bad" })
	m.store("orders", "bad")
	for range 600 {
		m.store("orders", "healthy")
		m.runFor(time.Second)
	}
	if m.refusals < 8 || m.refusals > 12 {
		t.Errorf("%d attempts in ten minutes, want about 10", m.refusals)
	}
}

func TestQueuePublishesAllThatIsNotBlocked(t *testing.T) {
	for seed := range uint64(6) {
		random := rand.New(rand.NewPCG(seed, 0))
		m := newQueueModel(func(h header) bool { return h.topic == "0" || h.number%97 == 0 && h.attempts < 2 })
		entities := 10 << (2 * seed)
		for range 3 {
			for range random.IntN(12_000) {
				entity := strconv.Itoa(random.IntN(entities))
				if random.IntN(10) == 0 {
					entity = ""
				}
				m.store(strconv.Itoa(random.IntN(3)), entity)
			}
			m.runFor(time.Second)
		}
		m.runFor(time.Minute)
		for key, numbers := range m.streams {
			if len(numbers) > 0 && m.rows[numbers[0]].topic != "0" {
				t.Fatalf("seed %d: stream %v is stuck at output %d", seed, key, numbers[0])
			}
		}
	}
}

func TestRetriesLeaveJobsForNewOutputs(t *testing.T) {
	for _, entity := range []func(int) string{strconv.Itoa, func(int) string { return "" }} {
		q, now := newQueue(), time.Unix(0, 0)
		for i := range 100 {
			q.add(header{number: int64(i), entity: entity(i), attempts: 1}, now)
		}
		q.next(now) // These jobs never finish.
		q.add(header{number: 100, entity: entity(100)}, now)
		if started := q.next(now); len(started) != 1 || started[0].streams[0].head.number != 100 {
			t.Errorf("entity %q: started %+v, want the new output", entity(100), started)
		}
	}
}
