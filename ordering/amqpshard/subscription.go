package amqpshard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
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

	lookPause = 5 * time.Second // for messages in an old queue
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

	logging sync.Mutex // guards logged
	logged  map[string]time.Time
}

type taken struct {
	giveUp  context.CancelFunc
	foreign time.Time // another instance's, since
}

// run works until ctx ends, and connects as often as that takes.
func (s *subscription) run(ctx context.Context, conn *connection) {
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
	var sorting sync.WaitGroup
	looking, stop := context.WithCancel(ctx)
	sorting.Go(func() { s.sortOut(ctx, m.conn) })
	sorting.Go(func() { s.findUnread(looking, m.conn) })
	defer sorting.Wait()
	defer m.conn.close()
	defer stop()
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
			m.hear(said)
		case shard := <-s.ended:
			delete(s.taken, shard)
		case now := <-tick.C:
			aside, _ := s.Reader.Aside()
			if m.talk(now, aside); now.Sub(m.joined) > 2*answer { // the others have answered
				s.balance(ctx, conn, m, now)
				s.Missing(s.missing())
			}
		}
	}
}

// balance takes the shards of this instance, and gives up those of others.
func (s *subscription) balance(ctx context.Context, conn *connection, m *members, now time.Time) {
	mine := m.shards(s.group.shards)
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
