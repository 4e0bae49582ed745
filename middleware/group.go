package middleware

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/drain"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// line is the messages of a shard that were delivered ahead, in their order.
type line struct {
	*subscription
	shard *prefetch.Shard
	tried map[*message.Message]bool // that have come to the handler, and must come again
	busy  time.Duration             // of the current group: waiting for handlers

	// Guarded by linesMu.
	waiting []*message.Message
	wanted  int           // messages for the next group
	arrived chan struct{} // closed when it expects no more of them; nil if nobody waits for that
}

// queue adds a message to its line. It returns a line that is new and must be handled.
func (s *subscription) queue(shard *prefetch.Shard, msg *message.Message) *line {
	s.linesMu.Lock()
	defer s.linesMu.Unlock()
	if l := s.lines[shard]; l != nil {
		if l.waiting = append(l.waiting, msg); l.arrived != nil && !l.expects() {
			close(l.arrived)
			l.arrived = nil
		}
		return nil
	}
	l := &line{subscription: s, shard: shard, waiting: []*message.Message{msg}, tried: map[*message.Message]bool{}}
	s.lines[shard] = l
	return l
}

// expects reports whether the subscriber has handed over more messages for the next group, which are not here yet.
func (l *line) expects() bool {
	return len(l.waiting) < l.wanted && prefetch.Followed(l.waiting[len(l.waiting)-1].Context())
}

// next takes done messages off, and returns the first ones that are left. The line ends when
// there are none.
func (l *line) next(done, most int) []*message.Message {
	l.linesMu.Lock()
	defer l.linesMu.Unlock()
	for _, msg := range l.waiting[:done] {
		delete(l.tried, msg)
	}
	l.waiting = slices.DeleteFunc(l.waiting[done:], isAcked)
	if len(l.waiting) == 0 {
		delete(l.lines, l.shard)
		return nil
	}
	if l.wanted = most; l.expects() { // or the first message of a burst would have a transaction of its own
		arrived := make(chan struct{})
		l.arrived = arrived
		l.linesMu.Unlock()
		select {
		case <-arrived:
		case <-time.After(onItsWay):
		}
		l.linesMu.Lock()
	}
	return slices.Clone(l.waiting[:min(most, len(l.waiting))])
}

func (l *line) handle() {
	for messages := l.next(0, l.together()); len(messages) > 0; {
		done, alone := 0, 1
		if len(messages) > 1 && !l.released() {
			done, alone = l.handleGroup(messages)
		}
		for _, msg := range messages[done : done+alone] {
			switch {
			case isAcked(msg):
			case l.released():
				msg.Nack()
			case !l.deliver(msg, l.tried[msg]):
				l.shard.Release() // those behind it are not to overtake it
			}
		}
		messages = l.next(done+alone, l.together())
	}
}

func isAcked(msg *message.Message) bool { return drain.IsClosed(msg.Acked()) }

// released reports whether no more messages of the shard are to begin.
func (l *line) released() bool {
	return drain.IsClosed(l.shard.Released()) || drain.IsClosed(l.closing)
}

const (
	usual    = 50 * time.Millisecond  // that the handlers of a group should take
	longest  = 2 * usual              // after which a group ends, and takes back the claims of the messages that are left
	onItsWay = 10 * time.Millisecond  // that a group waits at most for messages which the subscriber has already
	gathered = 200 * time.Millisecond // by when its messages should have come through other middlewares
	apart    = 1000                   // messages that are handled one by one after a conflict
)

// groups decides how many messages share a transaction.
type groups struct {
	mu    sync.Mutex
	pace  time.Duration // what a message takes
	apart int           // messages before there are groups again
	after int           // the same after the next conflict
	since int           // messages in groups since the last one
}

// together returns how many messages the next transaction may have.
func (s *subscription) together() int {
	g := &s.groups
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.apart > 0:
		g.apart--
		return 1
	case s.most < 2 || !s.isKnown() || s.member.Careful() || s.outage.failing():
		return 1
	case g.pace == 0:
		return min(s.most, 8)
	}
	g.pace -= g.pace / 16 // or one slow group would be the last
	return max(1, min(s.most, int(usual/g.pace)))
}

// worked notes how long a group has taken.
func (g *groups) worked(messages int, took time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.since += messages
	pace := max(1, took/time.Duration(messages))
	if g.pace > 0 {
		pace = (3*g.pace + pace) / 4
	}
	g.pace = pace
}

// conflict notes that groups do harm: they meet other transactions' locks, say. Where that happens
// again and again, the pause grows.
func (g *groups) conflict() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.apart > 0 {
		return // another shard has noted it
	}
	if g.after == 0 || g.since > 8*g.after {
		g.after = apart
	}
	g.apart, g.after, g.since = g.after, min(2*g.after, 64*apart), 0
}

// turn is a message's turn in a group. The goroutine that the Router has started for it waits
// until it is over.
type turn struct {
	reached chan struct{}   // closed when message and handler are set
	context context.Context //nolint:containedctx // of the handler
	message *message.Message
	handler message.HandlerFunc
	over    chan struct{}
	absent  bool // another middleware has seen to the message

	outputs []core.Output
	ended   error // the group's transaction, by a handler

	answered, acked bool // by the Router
}

// published waits until the Router is done with a message of a group, and reports whether it was acknowledged.
func (d *delivery) published() bool {
	if !d.turn.answered {
		d.turn.answered = true
		d.turn.acked, _, _ = d.answer()
	}
	return d.turn.acked
}

// ackedEarly reports whether another middleware has acknowledged the copy, and the handler may be still to come.
func (d *delivery) ackedEarly() bool {
	s, _ := d.result()
	return s == unreached && isAcked(d.copy)
}

// join takes part in a group until it is over.
func (d *delivery) join(ctx context.Context, msg *message.Message, h message.HandlerFunc) (state, error) {
	if drain.IsClosed(d.turn.reached) { // a middleware outside calls again
		return postponed, nil
	}
	d.invalid = d.identify(msg)
	d.turn.context, d.turn.message, d.turn.handler = ctx, msg, h
	close(d.turn.reached)
	<-d.turn.over
	s, err := d.result()
	switch {
	case s != unreached:
		return s, err
	case isAcked(d.copy): // before it came here: the message's context ends, and it goes on alone
		alone := &delivery{subscription: d.subscription, message: d.message, context: context.WithoutCancel(d.context)}
		s, err = alone.handle(ctx, msg, h)
		d.outcome = alone.outcome
		d.outbox.Leave(ctx, alone.outputs...)
		return s, err
	}
	return postponed, nil
}

// ready waits until the message has reached the handler, and reports whether it can be in a
// group.
func (d *delivery) ready(late <-chan time.Time, tried bool) bool {
	if drain.IsClosed(d.turn.reached) { // most have, and a select costs more
		return d.invalid == nil
	}
	select {
	case <-d.turn.reached:
		return d.invalid == nil
	case <-d.copy.Acked():
		d.turn.absent = !tried
		return d.turn.absent
	case <-d.copy.Nacked():
	case <-late:
	}
	return false
}

// follow returns a context for the handlers of a group. It ends when the subscriber takes back the first message
// that is not acknowledged, or when that runs out of time. Hangs is closed when one is [overdue]. End is called
// when the group is over, and ends the context after some time.
func follow(messages []*message.Message) (_ context.Context, hangs <-chan struct{}, end func(after time.Duration)) {
	ctx, cancel := context.WithCancelCause(context.Background()) //nolint:forbidigo // each message has its own values
	hang, over := make(chan struct{}), make(chan struct{})
	go func() {
		for _, msg := range messages {
			if isAcked(msg) {
				continue
			}
			select {
			case <-over:
				return
			case <-msg.Context().Done(): // also after an acknowledgement
			}
			if isAcked(msg) {
				continue
			}
			if cancel(context.Cause(msg.Context())); overdue(msg) {
				close(hang)
				return
			}
		}
	}()
	return ctx, hang, func(after time.Duration) {
		close(over)
		time.AfterFunc(after, func() { cancel(nil) })
	}
}

// handleGroup handles the first of some messages in few transactions. It returns how many are
// done, and how many after them must be handled one by one.
func (l *line) handleGroup(messages []*message.Message) (done, alone int) {
	began := time.Now()
	ctx, hangs, end := follow(messages)
	group := make([]*delivery, 0, len(messages))
	defer func() {
		if slices.ContainsFunc(group, (*delivery).ackedEarly) {
			end(l.reader.Timeout())
		} else {
			end(0)
		}
	}()
	for _, msg := range messages {
		d := &delivery{subscription: l.subscription, message: msg, context: msg.Context(), hangs: hangs}
		d.turn = &turn{reached: make(chan struct{}), over: make(chan struct{})}
		if !l.offer(ctx, d) {
			break
		}
		group = append(group, d)
	}
	late := time.NewTimer(gathered)
	defer late.Stop()
	ready, keys := 0, make(map[string]bool, len(group))
	for ; ready < len(group) && group[ready].ready(late.C, l.tried[messages[ready]]); ready++ {
		if d := group[ready]; !d.turn.absent {
			if keys[d.claim.Key] { // a copy waits for the next group
				break
			}
			keys[d.claim.Key] = true
		}
	}
	gathering := time.Since(began)
	if l.busy = 0; gathering > gathered { // other middlewares let only some through at a time
		l.groups.conflict()
	}
	for alone == 0 && done < ready && !l.released() {
		now := 0
		if now, alone = l.attemptGroup(group[done:ready]); now > 0 {
			l.outage.leave(true, nil, l.logger)
		}
		l.finish(group[done : done+now])
		done += now
	}
	if done > 0 {
		l.groups.worked(done, max(gathering, l.busy)) // not their sum: gathering holds no locks
	} else {
		alone = max(alone, 1)
	}
	for _, d := range group[done:] {
		close(d.turn.over)
	}
	for _, d := range group[done:] {
		if acked, state, _ := d.answer(); state != unreached {
			l.tried[d.message] = true
		} else if acked && !l.tried[d.message] { // another middleware has seen to it
			d.message.Ack()
		}
	}
	if done < len(group) && timedOut(group[done].context) {
		l.groups.conflict() // one by one it turns out who it was
	}
	return done, alone
}

// finish lets the Router publish what the handlers have returned, and acknowledges the messages.
func (l *line) finish(group []*delivery) {
	publishInTurn(group)
	for _, d := range group {
		published := d.published()
		switch {
		case d.turn.ended != nil && !l.hold(d, d.turn.ended):
			d.message.Nack()
			l.shard.Release()
		case published || d.turn.ended != nil:
			d.message.Ack()
		default: // the outbox has its outputs; other middlewares get another chance
			l.deliver(d.message, false)
		}
	}
}

// attemptGroup tries with fewer messages until a transaction is committed. A message that
// fails must fail alone: another one may be to blame.
func (l *line) attemptGroup(group []*delivery) (done, alone int) {
	l.alone.RLock()
	defer l.alone.RUnlock()
	known := map[*delivery]bool{}
	for len(group) > 0 {
		t := &transaction{line: l, context: group[0].context, group: slices.DeleteFunc(slices.Clone(group), func(d *delivery) bool { return d.turn.absent || known[d] })}
		if len(t.group) == 0 {
			return len(group), alone
		}
		leave := l.places.take()
		err := l.store.ProcessGroup(t.context, t.claims(), t.work)
		leave()
		switch {
		case err == nil && t.done == len(t.group):
			return len(group), alone
		case err == nil && t.late:
			return slices.Index(group, t.group[t.done]), alone
		case err == nil && t.group[t.done].turn.context.Err() != nil: // by another middleware, which has set all deadlines at one time
			l.groups.conflict()
			done = slices.Index(group, t.group[t.done])
			return done, len(group) - done + alone
		case err == nil:
			return slices.Index(group, t.group[t.done]), 1
		case errors.Is(err, core.ErrRecorded):
			recorded, err := l.store.Recorded(t.context, t.claims())
			if err != nil || !slices.Contains(recorded, true) {
				return 0, 1
			}
			for i, yes := range recorded {
				if yes {
					known[t.group[i]], t.group[i].outcome = true, Duplicate
				}
			}
		case errors.Is(err, deduplicator.ErrTxEnded) && t.begun > 0:
			// What had worked is committed, but for its outputs. Where all had worked, nobody knows who it was.
			for i, d := range t.group[:t.begun] {
				if i >= t.done || t.done == t.begun || len(d.turn.outputs) > 0 {
					d.turn.ended = err
				}
			}
			return slices.Index(group, t.group[t.begun-1]) + 1, 0
		case sqldb.Transient(err), errors.Is(err, deduplicator.ErrAlone):
			l.groups.conflict()
			return 0, 1
		case t.failed:
			group, alone = group[:slices.Index(group, t.group[t.done])], 1
		default:
			return 0, len(group)
		}
	}
	return 0, 1
}

// transaction is that of a group.
type transaction struct {
	*line
	context context.Context //nolint:containedctx // of its first message
	group   []*delivery

	mu     sync.Mutex // guards what follows; it is free while a handler runs
	begun  int
	done   int
	failed bool // the message after them
	late   bool // there was no time for more
	left   bool // nobody waits for the handler that runs
}

// current returns the message whose turn it is.
func (t *transaction) current() *delivery {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.group[min(t.done, len(t.group)-1)]
}

func (t *transaction) claims() []core.Claim {
	claims := make([]core.Claim, len(t.group))
	for i, d := range t.group {
		claims[i] = d.claim
	}
	return claims
}

// work handles messages until one must be alone, or time is up.
func (t *transaction) work(tx *core.Tx) (int, error) {
	ctx := t.context
	group, err := t.free(ctx, tx)
	if err != nil {
		return 0, err
	}
	judges := make([]ordering.Judge, len(t.guards))
	if len(judges) > 0 {
		if err := t.watch(func() error { return t.prepare(tx, group, judges) }); err != nil {
			return 0, err
		}
	}
	save := func(ctx context.Context, tx *sql.Tx) error {
		for _, judge := range judges {
			if err := judge.Save(ctx, tx); err != nil {
				return err
			}
		}
		return nil
	}
	tx.IfEnded(save)
	first := time.Now()
	if err := t.watch(func() error {
		defer t.member.IfSlow(slowly, func() error { return t.current().reportSlow() })()
		return t.handleEach(tx, group, judges)
	}); err != nil {
		t.failed = true
		return t.begun, err
	}
	t.busy += time.Since(first)
	var outputs []core.Output
	for _, d := range group[:t.done] {
		outputs = append(outputs, d.turn.outputs...)
	}
	if err := save(ctx, tx.Tx); err != nil {
		return t.begun, err
	}
	if t.trail {
		events := make([]core.Event, t.done)
		for i, d := range group[:t.done] {
			events[i] = d.event()
		}
		if err := tx.Trail(ctx, events...); err != nil {
			return t.begun, err
		}
	}
	if err := tx.Store(ctx, t.outbox, outputs); err != nil {
		return t.begun, err
	}
	for _, d := range group[:t.done] { // with their numbers
		n := len(d.turn.outputs)
		d.turn.outputs, outputs = outputs[:n], outputs[n:]
	}
	return t.begun, nil
}

// prepare lets the guards read what they need to judge a group.
func (t *transaction) prepare(tx *core.Tx, group []*delivery, judges []ordering.Judge) (err error) {
	defer recovered(&err) // from what the options have
	messages := make([]*message.Message, len(group))
	for i, d := range group {
		messages[i] = d.turn.message
	}
	for i, guard := range t.guards {
		if judges[i], err = guard.Together(t.context, tx.Tx, t.route.handler, messages); err != nil {
			return err
		}
	}
	return nil
}

// watch lets handle run in another goroutine, and leaves it behind if a handler hangs.
func (t *transaction) watch(handle func() error) error {
	done := make(chan error, 1)
	go func() {
		err := errGoexit // unless handle returns
		defer func() { done <- err }()
		sqldb.GrowStack()
		err = handle()
	}()
	select {
	case err := <-done:
		return err
	case <-t.group[0].hangs:
		t.mu.Lock()
		defer t.mu.Unlock()
		t.left = true
		return prefetch.ErrTimeout
	}
}

// handleEach calls the handlers, one after the other.
func (t *transaction) handleEach(tx *core.Tx, group []*delivery, judges []ordering.Judge) (err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	defer recovered(&err) // from what the options have
	for first := time.Now(); t.done < len(group); t.done++ {
		d := group[t.done]
		if t.late = t.done > 0 && time.Since(first) > longest; t.late || t.context.Err() != nil || d.turn.context.Err() != nil {
			return nil
		}
		d.turn.outputs, d.outcome = nil, Processed
		err := d.judge(t.context, d.turn.message, judges)
		if err != nil && !errors.Is(err, ordering.ErrStale) { // another guard may have noted the event
			return err
		}
		t.begun++
		if err != nil {
			d.outcome = Stale
			d.logger.Info("Event is stale and is dropped", d.fields())
			continue
		}
		outputs, err := t.call(d, tx)
		switch {
		case t.left:
			return nil
		case err != nil:
			return err
		case sqldb.Ended(tx.Tx):
			return sql.ErrTxDone
		}
		d.turn.outputs = outputs
	}
	return nil
}

// call calls a message's handler.
func (t *transaction) call(d *delivery, tx *core.Tx) (_ []core.Output, err error) {
	t.mu.Unlock()
	defer t.mu.Lock()
	defer recovered(&err)
	return d.call(tx.Context(d.turn.context, &d.claim), d.turn.message, d.turn.handler)
}

// free returns the messages before the first one whose entity is on hold.
func (t *transaction) free(ctx context.Context, tx *core.Tx) ([]*delivery, error) {
	if t.keepOrder == 0 {
		return t.group, nil
	}
	entities := make([]string, len(t.group))
	for i, d := range t.group {
		entities[i] = d.entity
	}
	held, err := tx.AnyOnHold(ctx, entities)
	if err != nil {
		return nil, err
	}
	if i := slices.Index(held, true); i >= 0 {
		return t.group[:i], nil
	}
	return t.group, nil
}

// publishInTurn lets the Router publish what the handlers have returned, that of one entity
// one after the other.
func publishInTurn(group []*delivery) {
	last := map[string]*delivery{} // that has published for an entity
	for _, d := range group {
		if d.turn.absent {
			close(d.turn.over)
			continue
		}
		for i := range d.turn.outputs {
			out := &d.turn.outputs[i]
			if before := last[out.Entity]; out.Entity != "" && before != nil && before != d && !before.published() {
				out.First = false
				d.outbox.Leave(d.context, *out)
			} else if out.First {
				last[out.Entity] = d
			}
		}
		d.publish(d.turn.outputs)
		close(d.turn.over)
	}
}
