package amqpshard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	reconnectPause = 300 * time.Millisecond

	// A shard that has become another instance's is given up after this time. The other one
	// stands in line by then, and gets it at once.
	handOver = 500 * time.Millisecond

	// RabbitMQ 3 tells a consumer 10 to 30 ms late that its queue was deleted. If the queue is
	// there again by then, it delivers to nobody.
	repairPause = time.Second

	lookPause = 5 * time.Second // for messages in an old queue, and for a deleted exchange
)

var (
	errDeaf    = errors.New("amqpshard: the instances have lost their queue or connection")
	errOpening = errors.New("its queue is being opened")
)

// subscription is one topic of a Subscriber.
type subscription struct {
	prefetch.Subscription
	config Config
	group  group
	id     string // the same after a lost connection, so that no shard moves

	taken  map[int]*taken // shards for which this instance stands in line
	ended  chan int       // shards that were given up
	unread sync.Map       // why a taken shard is not read, by its number
	shared string         // who has which, as it was logged last

	hasFirstShard atomic.Bool // it is the instance that watches the topic's exchange
	admitted      bool        // it has started to consume
	policiesSafe  atomic.Bool // the management API shows no harmful policy

	logging sync.Mutex // guards logged
	logged  map[string]time.Time
}

type taken struct {
	giveUp  context.CancelFunc
	foreign time.Time // another instance's, since
}

// run works until ctx ends, and connects as often as that takes.
func (s *subscription) run(ctx context.Context, conn *connection) {
	if s.config.ManagementURL != "" {
		defer sqldb.Background(ctx, s.watchPolicies)()
	}
	if wanted := s.Reader.Window(); wanted > max(s.config.Prefetch, prefetch.Window) {
		s.Logger.Info("Config.Prefetch limits the handler's read-ahead; docs/rabbitmq.md shows how to raise it",
			watermill.LogFields{"prefetch": s.config.Prefetch, "wanted": wanted})
	}
	for conn != nil {
		err := s.connected(ctx, conn)
		conn.close()
		for conn = nil; conn == nil && ctx.Err() == nil; {
			s.Missing(err)
			s.complain("Connection lost, it is made again", err, nil)
			sqldb.Pause(ctx, reconnectPause)
			conn, err = open(ctx, s.config, s.group.topic)
		}
	}
	s.finish() // readers of lost connections
}

// connected shares the shards with the other instances until ctx or the connection ends.
func (s *subscription) connected(ctx context.Context, conn *connection) error {
	m, err := join(ctx, s.config, conn.url, s.group, s.id)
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
	lost, tick := conn.NotifyClose(make(chan *amqp.Error, 1)), time.NewTicker(answer)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			m.say(bye) // before the shards are free
			s.finish()
			return nil
		case reason := <-lost:
			return closedError(reason)
		case state := <-m.blocked:
			m.mute = state.Active
		case said, ok := <-m.heard:
			if !ok {
				return errDeaf
			}
			if said.Exchange == m.exchange {
				m.hear(said)
			} else if err := checkBypass(); err != nil { // It is a producer's message, and no heartbeat.
				s.warn(err.Error())
			}
		case shard := <-s.ended:
			delete(s.taken, shard)
		case now := <-tick.C:
			if s.heartbeat(m, now) {
				startRerouting()
				s.balance(ctx, conn, m, now)
				s.Missing(s.missing())
			}
		}
	}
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
	othersResponded := now.Sub(m.joined) > 2*answer
	s.admitted = s.admitted || othersResponded
	return othersResponded
}

// balance takes the shards of this instance, and gives up those of others.
func (s *subscription) balance(ctx context.Context, conn *connection, m *members, now time.Time) {
	mine := m.shards(s.group.shards)
	s.hasFirstShard.Store(slices.Contains(mine, 0))
	for shard := range s.group.shards {
		has := s.taken[shard]
		switch {
		case slices.Contains(mine, shard) && has == nil:
			s.take(ctx, conn, shard)
		case slices.Contains(mine, shard):
			has.foreign = time.Time{}
		case has != nil && has.foreign.IsZero():
			has.foreign = now
		case has != nil && now.Sub(has.foreign) >= handOver:
			has.giveUp()
		}
	}
	if shared := fmt.Sprint(mine, len(m.seen)); shared != s.shared {
		s.shared = shared
		text := "This instance has shards"
		switch {
		case len(mine) == 0:
			text = "This instance stands by: the others have all shards"
		case m.aside: // there is nobody to take them
			text = "No instance can work now: this one keeps its shards"
		}
		s.Logger.Info(text, watermill.LogFields{"shards": mine, "instances": len(m.seen)})
	}
}

// take reads a shard until it is given up or the connection ends.
func (s *subscription) take(ctx context.Context, conn *connection, shard int) {
	ctx, giveUp := context.WithCancel(ctx)
	s.taken[shard] = &taken{giveUp: giveUp}
	s.unread.Store(shard, errOpening)
	go func() {
		defer func() { s.ended <- shard }()
		defer s.unread.Delete(shard)
		defer giveUp()
		for ctx.Err() == nil {
			err := s.read(ctx, conn, shard)
			if err == nil || conn.IsClosed() {
				return
			}
			s.unread.Store(shard, err)
			s.complain("Shard interrupted, it is read again", err, watermill.LogFields{"shard": shard})
			sqldb.Pause(ctx, repairPause)
			if err := s.group.declare(conn); err != nil && ctx.Err() == nil { // its queue may be gone
				s.complain("Shard interrupted, it is read again", err, watermill.LogFields{"shard": shard})
			}
		}
	}()
}

// missing returns why taken shards are not read.
func (s *subscription) missing() error {
	var problems []error
	for shard := range s.group.shards {
		if reason, unread := s.unread.Load(shard); unread {
			problems = append(problems, fmt.Errorf("shard %d is not read: %w", shard, reason.(error)))
		}
	}
	return errors.Join(problems...)
}

// finish gives up all shards, and waits for them.
func (s *subscription) finish() {
	for _, shard := range s.taken {
		shard.giveUp()
	}
	for len(s.taken) > 0 {
		delete(s.taken, <-s.ended)
	}
}

// complain logs an error. What is said again within a minute is for level debug.
func (s *subscription) complain(text string, err error, fields watermill.LogFields) {
	s.logging.Lock()
	defer s.logging.Unlock()
	if now := time.Now(); now.Sub(s.logged[text]) > time.Minute {
		s.logged[text] = now
		if isRefused(err, amqp.AccessRefused, "") {
			s.warn(err.Error())
		}
		s.Logger.Error(text, err, fields)
		return
	}
	s.Logger.Debug(text, fields.Add(watermill.LogFields{"err": err.Error()}))
}

func closedError(reason *amqp.Error) error {
	if reason == nil {
		return amqp.ErrClosed
	}
	return reason
}
