package amqpshard

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const lookPause = 5 * time.Second // for messages in an old queue, and for a deleted exchange

// subscription is one topic of a Subscriber.
type subscription struct {
	*session
	group group

	hasFirstShard atomic.Bool // it is the instance that watches the topic's exchange
	admitted      bool        // it has started to consume
}

func (s *subscription) declare(conn *connection) error { return s.group.declare(conn) }

func (s *subscription) backoff(int) time.Duration { return reconnectPause }

func (s *subscription) queues() []string { return append(s.group.queues(), s.group.unrouted()) }

func (s *subscription) intake(shard int) intake {
	return intake{queue: s.group.queue(shard), prefetch: s.config.Prefetch, readsAhead: true}
}

// connected shares the shards with the other instances until ctx or the connection ends.
func (s *subscription) connected(ctx context.Context, conn *connection) error {
	m, err := join(ctx, s.config, conn.url, meeting{group: s.group, exchange: s.group.exchange()}, s.id)
	if err != nil {
		return err
	}
	var tasks sync.WaitGroup
	background, stop := context.WithCancel(ctx)
	startRerouting := sync.OnceFunc(func() { tasks.Go(func() { s.reroute(background, m.conn) }) })
	tasks.Go(func() { s.findUnread(background, m.conn) })
	tasks.Go(func() { s.watchTopic(background, m.conn) })
	defer func() {
		stop()
		defer m.conn.within(closeTimeout)()
		tasks.Wait() // A batch that is being rerouted would otherwise be delivered twice.
		m.conn.close()
	}()
	checkBypass := sync.OnceValue(func() error { return s.checkBypass(conn) })
	hear := func(said amqp.Delivery) {
		if said.Exchange == m.exchange {
			m.hear(said)
		} else if err := checkBypass(); err != nil { // It is a producer's message, and no heartbeat.
			s.warn(err.Error())
		}
	}
	return s.share(ctx, conn, m, hear, func(now time.Time) {
		if s.heartbeat(m, now) {
			startRerouting()
			mine := s.assigned(m)
			s.hasFirstShard.Store(slices.Contains(mine, 0))
			s.balance(ctx, conn, mine, now)
		}
	})
}

// heartbeat announces this instance and reports whether it may consume. A new instance stays out of a group that has
// another prefetch.
func (s *subscription) heartbeat(m *members, now time.Time) bool {
	aside, _ := s.Reader.Aside()
	mismatch := m.checkPrefetch()
	if mismatch != nil {
		s.warn(mismatch.Error())
	}
	excluded := mismatch != nil && !s.admitted
	m.talk(now, aside || excluded)
	if excluded {
		s.Missing(mismatch)
		m.joined = now // It joins again when the others have left.
	}
	othersResponded := m.othersResponded(now)
	s.admitted = s.admitted || othersResponded
	return othersResponded
}
