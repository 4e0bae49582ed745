package membership

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Member is one instance of a handler. It is safe for concurrent use.
type Member struct {
	// OtherTopic is a different topic that a live instance of the handler was reading when this one joined.
	OtherTopic string

	// SharesProcess says that this process was already running the handler when this member joined.
	SharesProcess bool

	registry *Registry
	handler  string
	topic    string
	instance string // Names sort by the time of joining.
	joined   time.Time

	// [Registry.announce] sets these.
	process     *process
	firstReport snapshot // The report that Join has stored.

	left        atomic.Bool
	leaseEnd    atomic.Int64 // The end of the leadership, as a duration since joined, to use the monotonic clock.
	recentCrash atomic.Bool
	sharesTopic atomic.Bool
	topics      topicOwners
	yielding    atomic.Int32
	role        Role
	status      status
	warnings    warningSet

	listOpenKeys atomic.Pointer[keyLister]
}

// Handler returns the name under which the member joined.
func (m *Member) Handler() string { return m.handler }

// Leave ends the membership. An instance that exits without it counts as crashed.
func (m *Member) Leave() {
	m.registry.remove(m)
	m.registry.withdraw(context.Background(), m) // Leave runs at shutdown, when contexts are cancelled.
}

// IsLeader reports whether this instance does the handler's background work: retrying held messages, deleting old keys
// and, as a rule, relaying outputs: see [Role].
// Two instances can be leaders for a few seconds, so that work must tolerate it.
func (m *Member) IsLeader() bool {
	return !m.left.Load() && time.Since(m.joined) < time.Duration(m.leaseEnd.Load())
}

// RecentCrash reports whether an instance of the handler has crashed in the last ten minutes. It is also true for the
// first five seconds after joining beside other instances, because one that has just crashed still looks alive.
func (m *Member) RecentCrash() bool { return m.recentCrash.Load() }

// SharesTopic reports whether another instance of the handler reads the same topic. One that crashed before this one
// joined does not count, although it looks alive for a while.
func SharesTopic(m *Member) bool { return m.sharesTopic.Load() }

// DatabaseUnavailable reports whether heartbeats have been failing for five seconds.
func (m *Member) DatabaseUnavailable() bool { return m.registry.unavailable.Load() }

// HeartbeatError returns why heartbeats fail, if they have been failing for patience since the member's lease ran out.
// Otherwise it returns nil. A member without a lease does none of the leader's work.
func HeartbeatError(m *Member, patience time.Duration) error {
	if failure := m.registry.failure.Load(); failure != nil && failure.lasted > livenessTimeout+patience {
		return fmt.Errorf("%w: heartbeat: %w", errs.ErrUnavailable, failure.err)
	}
	return nil
}

// IsOutage reports whether a query has just failed because the database is unavailable, and not for a reason of its own.
// Until the heartbeats have noticed an outage, it asks the database.
func IsOutage(ctx context.Context, m *Member) bool {
	if m.DatabaseUnavailable() {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, heartbeatInterval)
	defer cancel()
	_, err := m.registry.config.DB.Now(ctx)
	return err != nil && ctx.Err() == nil // A timeout proves no outage: the pool may just be full.
}

// Yield gives the leadership to another instance, if there is a healthy one, until resume is called.
func (m *Member) Yield() (resume func()) {
	m.yielding.Add(1)
	return func() { m.yielding.Add(-1) }
}

// observe updates leadership and crash detection from the handler's instances. The leader is the oldest live
// instance that does not yield. Its lease counts from sentAt, the start of the heartbeat.
func (m *Member) observe(instances []Instance, sentAt time.Time) {
	m.role.observe(instances, sentAt)
	yields := m.role.yields()
	justJoined := time.Since(m.joined) < livenessTimeout
	isLeader, recentCrash, sharesTopic := true, false, false
	otherTopics, leadsOwnTopic := map[string]bool{}, true
	for _, peer := range instances {
		if peer.Name == m.instance {
			continue
		}
		outranks := peer.Name < m.instance
		if peer.Hangs != yields {
			outranks = yields
		}
		if peer.Alive() && outranks {
			isLeader = false
			leadsOwnTopic = leadsOwnTopic && peer.Topic != m.topic
		}
		if peer.Alive() && peer.Topic != m.topic {
			otherTopics[peer.Topic] = true
		}
		if peer.Alive() && peer.Topic == m.topic && peer.Age.Abs() < sentAt.Sub(m.joined) {
			sharesTopic = true
		}
		if !peer.Alive() || justJoined {
			recentCrash = true
		}
	}
	m.topics.update(otherTopics, leadsOwnTopic)
	m.recentCrash.Store(recentCrash)
	m.sharesTopic.Store(sharesTopic)
	if isLeader {
		m.leaseEnd.Store(int64(sentAt.Add(livenessTimeout).Sub(m.joined)))
	}
}

// status collects what goes into a member's [Report].
type status struct {
	mu sync.Mutex

	perMinute  [60]int // Completed messages, indexed by the Unix minute modulo 60.
	minute     int64   // The newest minute in perMinute.
	lastDone   time.Time
	duplicates int

	reportMinute int64
	poolWaits    [2]int64 // The pool's wait count at the start of the previous minute and of this one.

	waitCause string
	waitSince time.Time
	waitUntil time.Time

	breaker Breaker
}

// advance clears the counters of the minutes that have begun since the last call.
func (s *status) advance(now time.Time) {
	minute := now.Unix() / 60
	s.minute = max(s.minute, minute-60)
	for s.minute < minute {
		s.minute++
		s.perMinute[s.minute%60] = 0
	}
}

// Done counts a completed message, which is a duplicate unless isNew.
func (m *Member) Done(isNew bool) {
	s := &m.status
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastDone = time.Now()
	s.advance(s.lastDone)
	s.perMinute[s.minute%60]++
	if !isNew {
		s.duplicates++
	}
}

// Waits records in the member's report why messages are waiting. The cause expires after atMost unless it is reported
// again.
func (m *Member) Waits(cause error, atMost time.Duration) {
	description := text.Cut(cause.Error())
	s := &m.status
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	if now.After(s.waitUntil) {
		s.waitSince = now
	}
	s.waitCause, s.waitUntil = description, now.Add(atMost)
}

// SetBreaker records the circuit breaker's state in the member's report. Breaker.Since is by this process's clock.
func (m *Member) SetBreaker(breaker Breaker) {
	breaker.Cause = text.Cut(breaker.Cause)
	m.status.mu.Lock()
	defer m.status.mu.Unlock()
	m.status.breaker = breaker
}

// IfSlow starts a watchdog. Unless done is called within after, it calls report once and passes the result to
// [Member.Waits] until done is called. Done must be called exactly once, and returns whether the watchdog fired.
func (m *Member) IfSlow(after time.Duration, report func() error) (done func() bool) {
	finished, stopped := make(chan struct{}), make(chan struct{})
	timer := time.AfterFunc(after, func() {
		defer close(stopped)
		cause := report()
		for {
			m.Waits(cause, 2*after)
			select {
			case <-finished:
				return
			case <-time.After(after):
			}
		}
	})
	return func() bool {
		close(finished)
		if timer.Stop() {
			return false
		}
		<-stopped
		return true
	}
}

func (m *Member) snapshot() snapshot {
	pool := m.registry.config.DB.Stats()
	r := snapshot{Relay: m.role.report(), Process: m.process.id, Report: Report{
		Host:     m.registry.host,
		Began:    m.joined,
		Clock:    m.registry.config.ClockOffset(),
		MaxOpen:  sqldb.PoolSize(m.registry.config.DB),
		Hangs:    m.role.yields(),
		OpenKeys: m.openKeys(),
		Warnings: append(m.registry.Warnings(), m.warnings.list()...),
		Seal:     m.registry.config.Seal(m.handler),
	}}

	s := &m.status
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	s.advance(now)
	if s.reportMinute != s.minute {
		s.reportMinute = s.minute
		s.poolWaits = [2]int64{s.poolWaits[1], pool.WaitCount}
	}
	r.PoolWaits = int(pool.WaitCount - s.poolWaits[0])
	r.Copies, r.Last = s.duplicates, s.lastDone
	r.Minute, r.Minutes = time.Unix(s.minute*60, 0), make([]int, len(s.perMinute))
	for i := range r.Minutes {
		r.Minutes[i] = s.perMinute[(s.minute+1+int64(i))%60]
	}
	if now.Before(s.waitUntil) {
		r.Waiting, r.WaitsSince = s.waitCause, s.waitSince
	}
	r.Breaker = s.breaker
	return r
}

// topicOwners is what a member knows of the topics that the other live instances of its handler read.
type topicOwners struct {
	mu          sync.Mutex
	others      map[string]bool
	leadsOwn    bool                 // The member would win an election among the readers of its topic.
	unreadSince map[string]time.Time // When a topic was first found to have no instance.
}

func (t *topicOwners) update(others map[string]bool, leadsOwn bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.others, t.leadsOwn = others, leadsOwn
	for topic := range others {
		delete(t.unreadSince, topic)
	}
}

// RetriesTopic reports whether this instance retries the held messages that came from topic. They belong to the
// instance that ranks first for leadership among that topic's readers. If nobody reads the topic, as after a rename,
// the leader takes them, but only after five seconds, because a reader may just be starting.
func (m *Member) RetriesTopic(topic string) bool {
	t := &m.topics
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case topic == m.topic:
		return m.IsLeader() || len(t.others) > 0 && t.leadsOwn
	case !m.IsLeader() || t.others[topic]:
		return false
	case topic == "":
		// The message was held without its topic.
		return true
	case t.unreadSince == nil:
		t.unreadSince = map[string]time.Time{}
	}
	if t.unreadSince[topic].IsZero() {
		t.unreadSince[topic] = time.Now()
	}
	return time.Since(t.unreadSince[topic]) >= livenessTimeout
}
