package middleware

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/drain"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	drainTimeout = 20 * time.Second // for handlers that are running when the router closes
	attempts     = 3                // before a message is held
	graceTime    = 5 * time.Second  // for a handler whose context has ended
	firstRetry   = 100 * time.Millisecond
	lastRetry    = 10 * time.Second // while the database does not take what is to be held
	watchEvery   = 2 * time.Second
)

// subscriber stands between a handler and its subscriber, whatever that is. The handler gets
// copies of a message until it is done, and only then the message itself is acknowledged:
// what must wait or is tried again waits here, and the broker sees no nack. Held messages
// come through the same door, so all middlewares run for them too.
type subscriber struct {
	message.Subscriber
	ready      readiness // nil if the subscriber does not say
	protection *protection
	publisher  message.Publisher
	route      route // zero if the first message is to tell it
	surrounded bool
}

// readiness is what subscribers have that can say why no messages come.
type readiness interface {
	Ready(ctx context.Context) error
}

func (s *subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	sub := &subscription{
		protection: s.protection, ready: s.ready, topic: topic, publisher: s.publisher, logger: s.protection.router.Logger(),
		messages: make(chan *message.Message), context: ctx, closing: ctx.Done(), known: make(chan struct{}),
		lines: map[*prefetch.Shard]*line{}, surrounded: s.surrounded, over: make(chan struct{}),
	}
	if s.route.handler != "" {
		if err := sub.learn(ctx, s.route); err != nil {
			return nil, err
		}
	}
	if !s.protection.returnErrors { // what is never nacked can be delivered ahead
		ctx, sub.reader = prefetch.NewReader(ctx)
	}
	in, err := s.Subscriber.Subscribe(ctx, topic)
	if err != nil {
		sub.leave()
		return nil, err
	}
	s.protection.common.subscriptions.Store(sub, nil)
	go sub.run(in)
	return sub.messages, nil
}

var errOutside = errors.New("middleware: the publisher or another middleware returned an error, or kept the message from its handler")

// subscription is what one handler reads.
type subscription struct {
	*protection
	ready     readiness
	topic     string
	publisher message.Publisher
	logger    watermill.LoggerAdapter
	messages  chan *message.Message
	context   context.Context //nolint:containedctx // of the subscription
	closing   <-chan struct{}
	over      chan struct{} // closed when nothing is published for it any more
	outage    outage
	reader    *prefetch.Reader
	groups    groups
	noGroups  sync.Once // told that there are none

	surrounded bool // the handler has its protection right around it

	linesMu sync.Mutex // guards lines
	lines   map[*prefetch.Shard]*line

	mu     sync.Mutex    // guards learning
	known  chan struct{} // closed when what follows is set
	route  route
	member *core.Member
	outbox *outbox.Outbox
}

func (s *subscription) isKnown() bool {
	return drain.IsClosed(s.known)
}

// learn is told which handler it is that reads here.
func (s *subscription) learn(ctx context.Context, r route) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isKnown() {
		return nil
	}
	member, err := s.store.Join(ctx, r.handler, r.subscribeTopic)
	if err != nil {
		return err
	}
	if member.OtherTopic != "" {
		s.logger.Error("Another instance of this handler reads another topic; two handlers need two names", errors.New("topics differ"),
			watermill.LogFields{"handler": r.handler, "topic": r.subscribeTopic, "other_topic": member.OtherTopic})
	}
	s.route, s.member = r, member
	s.outbox = outbox.New(s.store, r.handler, s.publisher, s.logger)
	close(s.known)
	return nil
}

func (s *subscription) leave() {
	if s.isKnown() {
		s.member.Leave()
	}
}

// run reads until the subscription ends.
func (s *subscription) run(in <-chan *message.Message) {
	ctx, stop := context.WithCancel(s.context)
	var background, deliveries sync.WaitGroup
	background.Go(func() {
		select {
		case <-s.known:
		case <-ctx.Done():
			return
		}
		background.Go(func() { s.outbox.Send(ctx, s.member) })
		background.Go(func() { s.clean(ctx) })
		if s.reader != nil {
			background.Go(func() { s.standAside(ctx) })
		}
		if s.ready != nil {
			background.Go(func() { s.watch(ctx) })
		}
		s.tryHeld(ctx)
	})
	for msg := range in {
		if msg.UUID == "" && msg.Payload == nil && len(msg.Metadata) == 0 && message.SubscriberNameFromCtx(msg.Context()) == "amqp.Subscriber" {
			msg.Nack() // it says so that its queue was deleted: what comes from the broker has a payload
			continue
		}
		if shard := prefetch.ShardFrom(msg.Context()); shard != nil {
			if l := s.queue(shard, msg); l != nil {
				deliveries.Go(l.handle)
			}
			continue
		}
		if s.most > 1 {
			s.noGroups.Do(func() {
				s.logger.Info("Groups has no effect: the subscriber delivers one message at a time; those of amqpshard, kafkashard and sqlshard deliver more", watermill.LogFields{"topic": s.topic})
			})
		}
		deliveries.Go(func() { s.deliver(msg, false) })
	}
	deliveries.Wait()
	stop()
	background.Wait()
	if s.isKnown() {
		s.outbox.Wait()
	}
	s.leave()
	s.common.subscriptions.Delete(s)
	close(s.over)
	close(s.messages)
}

// standAside leaves the shards to other instances while this one can't reach its database.
func (s *subscription) standAside(ctx context.Context) {
	told := false
	for sqldb.Pause(ctx, time.Second) {
		away := s.member.Away()
		s.reader.StandAside(away)
		if away && !told {
			s.logger.Error("Instance stands aside: it can't reach its database", errors.New("no answer"), watermill.LogFields{"handler": s.route.handler})
		}
		told = away
	}
}

// watch tells the doctor of package operate why no messages come.
func (s *subscription) watch(ctx context.Context) {
	for sqldb.Pause(ctx, watchEvery) {
		asked := time.Now()
		if err := s.ready.Ready(ctx); err != nil && ctx.Err() == nil {
			s.member.Waits(fmt.Errorf("its subscriber is not ready: %w", err), time.Since(asked)+2*watchEvery)
		}
	}
}

// hand gives the handler a copy of the message, and reports whether it was acknowledged, and
// what became of it.
func (s *subscription) hand(d *delivery) (acked bool, state state, err error) {
	ctx, end := context.WithCancel(d.context)
	defer func() {
		if !acked || state != unreached { // otherwise the handler may be still to come
			end()
		}
	}()
	if !s.offer(ctx, d) {
		return false, postponed, nil
	}
	return d.answer()
}

// offer gives the Router a copy of the message, whose context ends with ctx. It returns false if the
// subscription or ctx ended first.
func (s *subscription) offer(ctx context.Context, d *delivery) bool {
	d.settle(unreached, nil)
	d.copy = envelope.WithoutDelivery(d.message) // a middleware may publish it, as PoisonQueue does
	d.copy.SetContext(&copyContext{ctx, d})
	select {
	case s.messages <- d.copy:
		return true
	case <-s.closing:
	case <-ctx.Done():
	}
	return false
}

// answer waits until the Router is done with the copy.
func (d *delivery) answer() (acked bool, state state, err error) {
	select {
	case <-d.copy.Acked():
		acked = true
	case <-d.copy.Nacked():
	case <-d.hangs: // it goes on without its transaction
		return false, failed, prefetch.ErrTimeout
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.state == settled && acked:
		d.outbox.Sent(d.context, d.outputs...)
	case d.state == settled:
		d.outbox.Leave(d.context, d.outputs...)
	}
	return acked, d.state, d.err
}

// timedOut reports whether the subscriber has ended the context since the handler ran for too long.
func timedOut(ctx context.Context) bool { return errors.Is(context.Cause(ctx), prefetch.ErrTimeout) }

// receive makes a delivery of a message from the broker. Ack tells the broker that it is done.
func (s *subscription) receive(msg *message.Message) (d *delivery, ack func()) {
	// The broker ends the context when it has the acknowledgement, which another middleware,
	// such as InstantAck, may give before the handler has run.
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(msg.Context()))
	hangs := make(chan struct{})
	takenBack := context.AfterFunc(msg.Context(), func() {
		if cancel(context.Cause(msg.Context())); overdue(msg) {
			close(hangs)
		}
	})
	return &delivery{subscription: s, message: msg, context: ctx, hangs: hangs}, func() { takenBack(); msg.Ack() }
}

// overdue is for a message whose context has ended. It reports whether the message ran out of time, and is
// still not acknowledged after graceTime.
func overdue(msg *message.Message) bool {
	if !timedOut(msg.Context()) {
		return false
	}
	select {
	case <-msg.Acked():
	case <-msg.Nacked():
	case <-time.After(graceTime):
		return true
	}
	return false
}

// deliver sees to one message of the broker until it is acknowledged or given back. Tried says that it has come to the handler before.
func (s *subscription) deliver(msg *message.Message, tried bool) (acked bool) {
	d, ack := s.receive(msg)
	if msg.Context().Err() != nil || !s.outage.enter(d.context, s.closing) {
		msg.Nack()
		return false
	}
	worked, failure := false, error(nil) // of the handler, which a copy does not need
	defer func() {
		if pause := s.outage.leave(worked, failure, s.logger); pause > 0 {
			s.member.Waits(fmt.Errorf("the last messages have all failed for one cause: %w", failure), pause+10*time.Second)
		}
	}()
	pause, failures := firstRetry, 0
	for {
		acked, state, err := s.hand(d)
		worked = state == settled && d.outcome == Processed
		kept := state == unreached && d.claim.Handler == "" && !tried                 // one that has failed before is not done
		if acked && (state == settled || kept || state == failed && s.returnErrors) { // another middleware has seen to the last two
			ack()
			return true
		}
		if s.returnErrors && state != postponed {
			msg.Nack()
			return false
		}
		switch {
		case state == postponed:
			pause = firstRetry
		case state == settled && failures == 0: // the outbox has what the publisher refused; other middlewares get another chance
			failures++
			continue
		default:
			if err == nil {
				err = errOutside
			}
			if failures++; failures < attempts && reasonFor(err) == deduplicator.Failed && d.context.Err() == nil {
				s.logger.Error("Message failed and is tried again", err, d.fields().Add(watermill.LogFields{"attempt": failures}))
				break
			}
			if state == settled {
				s.logger.Error("Message is acknowledged all the same: its effects are committed, and its outputs are stored", err, d.fields())
				ack()
				return true
			}
			if s.hold(d, err) {
				if reasonFor(err) == deduplicator.Failed {
					failure = err
				}
				ack()
				return true
			}
		}
		if s.context.Err() != nil || !sqldb.Pause(d.context, sqldb.Jitter(pause)) {
			msg.Nack()
			return false
		}
		pause = min(3*pause, lastRetry)
	}
}

// hold stores a message that can't be processed now, and reports whether it is safe.
func (s *subscription) hold(d *delivery, cause error) bool {
	ctx, claim, reason := d.context, d.claim, reasonFor(cause)
	if timedOut(ctx) {
		ctx = context.WithoutCancel(ctx)
	}
	if claim.Handler == "" { // it never came to the handler
		if !s.isKnown() {
			return false
		}
		_ = d.identify(d.message)
		claim = d.claim
	}
	h, ended := d.toHeld(reason, cause), errors.Is(cause, deduplicator.ErrTxEnded)
	h.Message = d.toStore(d.message)
	if ended { // that has recorded the key
		h.Key = claim.Key
	}
	if claim.Key == "" || reason == deduplicator.Conflict || ended { // no key, or one that is taken
		claim.Key, claim.Fingerprint = core.OwnKey(d.message), nil
	}
	for pause := firstRetry; ; pause = min(3*pause, lastRetry) {
		err := s.store.Hold(ctx, claim, h, pauseAfter(reason, 0))
		if err == nil {
			break
		}
		err = fmt.Errorf("%w; it is to be held for: %w", err, cause)
		s.logger.Error("Message can't be held yet", err, d.fields())
		s.member.Waits(fmt.Errorf("a message can't be held: %w", err), 2*lastRetry)
		if !ended || !sqldb.Pause(d.context, sqldb.Jitter(pause)) { // its key is recorded: it would come again as a copy
			return false
		}
	}
	if reason == deduplicator.Behind || reason == deduplicator.Missing {
		s.logger.Info("Message is held: "+cause.Error(), d.fields())
	} else {
		s.logger.Error("Message is held", cause, d.fields().Add(watermill.LogFields{"reason": reason}))
	}
	return true
}
