package membership

import (
	"sync"
	"time"
)

// topicOwners is what a member knows of the topics that the other live instances of its handler read.
type topicOwners struct {
	mu          sync.Mutex
	others      map[string]bool
	leadsOwn    bool                 // No instance with the member's own topic outranks it.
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

// RetriesTopic reports whether this instance retries the held messages that came from topic. They belong to the first
// instance that reads that topic. If there is none, as after a rename, the leader takes them after five seconds: such
// an instance may just be starting.
func (m *Member) RetriesTopic(topic string) bool {
	t := &m.topics
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case topic == m.topic:
		return m.IsLeader() || len(t.others) > 0 && t.leadsOwn
	case !m.IsLeader() || t.others[topic]:
		return false
	case topic == "": // It was not recorded.
		return true
	case t.unreadSince == nil:
		t.unreadSince = map[string]time.Time{}
	}
	if t.unreadSince[topic].IsZero() {
		t.unreadSince[topic] = time.Now()
	}
	return time.Since(t.unreadSince[topic]) >= livenessTimeout
}
