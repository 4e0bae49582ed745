package outbox

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
)

// The interval between polls doubles from minPoll while nothing happens.
const (
	minPoll            = 10 * time.Millisecond
	commitPoll         = 40 * time.Millisecond  // The limit while a local transaction has outputs.
	standaloneIdlePoll = 250 * time.Millisecond // The limit where all messages take the relay.
	handlerIdlePoll    = time.Second            // The limit where the relay is the exception.
	errorPause         = time.Second
)

// Relay publishes stored outputs while member is the leader, starting when awaitStart has returned. When ctx is
// cancelled, it waits for the publishes in flight, deletes what they published, and returns.
func (o *Outbox) Relay(ctx context.Context, member *membership.Member, awaitStart func()) {
	r := newRelay(o, member, handlerIdlePoll)
	awaitStart()
	r.run(ctx)
}

// relay is the event loop that owns the scanner and the queue, and starts the jobs.
type relay struct {
	outbox   *Outbox
	member   *membership.Member
	scanner  scanner
	queue    *queue
	outcomes chan outcome

	idlePoll time.Duration
	interval time.Duration
	nextPoll time.Time
	retryAt  time.Time // After an error of the database.
}

func newRelay(o *Outbox, member *membership.Member, idlePoll time.Duration) *relay {
	o.member.Store(member)
	r := &relay{outbox: o, member: member, outcomes: make(chan outcome), idlePoll: idlePoll, interval: idlePoll}
	r.reset()
	return r
}

// reset forgets all that was read. Another leader is changing the table, or the database may be failing over.
func (r *relay) reset() {
	r.scanner, r.queue = scanner{table: r.outbox.table, consumer: r.outbox.consumer}, newQueue()
}

func (r *relay) run(ctx context.Context) {
	for ctx.Err() == nil {
		wakeAt := r.step(ctx)
		select {
		case o := <-r.outcomes:
			r.finish(o)
		case <-r.outbox.wakeup.signal:
			r.pollSoon()
		case <-time.After(time.Until(wakeAt)):
		case <-ctx.Done():
		}
	}
	for r.queue.jobs > 0 {
		r.finish(<-r.outcomes)
	}
}

// step reads what is due to be read, starts jobs, and returns when it must be called again.
func (r *relay) step(ctx context.Context) time.Time {
	if !r.member.IsLeader() {
		if r.queue.jobs == 0 {
			r.reset()
		}
		return time.Now().Add(r.idlePoll)
	}
	if time.Now().Before(r.retryAt) {
		return r.retryAt
	}
	if err := r.read(ctx); err != nil {
		if ctx.Err() == nil {
			r.outbox.log.error("Can't read stored outputs", err)
		}
		r.retryAt = time.Now().Add(errorPause)
		return r.retryAt
	}
	if topic := r.outbox.direct.takeAccepted(); topic != nil && r.queue.topics[*topic] != nil {
		r.queue.topics[*topic].health.accept(1)
	}
	now := time.Now()
	for _, a := range r.queue.next(now) {
		go newJob(r.outbox, r.member, a).run(ctx, r.outcomes)
	}
	for _, t := range r.queue.topics {
		if t.needsRefill() {
			return now
		}
	}
	return r.queue.wakeAt(now, r.nextPoll)
}

func (r *relay) read(ctx context.Context) error {
	for name, t := range r.queue.topics {
		if !t.needsRefill() {
			continue
		}
		page, err := r.outbox.table.readFrom(ctx, t.overflow.from, tailPage)
		if err != nil {
			return err
		}
		r.queue.refill(r.outbox.consumer, name, page, time.Now())
	}
	now := time.Now()
	if now.Before(r.nextPoll) {
		return nil
	}
	more, err := r.scanner.poll(ctx, now, func(h header) { r.queue.add(h, now) })
	if more || err != nil {
		return err
	}
	r.interval = min(2*r.interval, r.idlePoll)
	if r.outbox.wakeup.expectsCommit() {
		r.interval = min(r.interval, commitPoll)
	}
	r.nextPoll = time.Now().Add(r.interval)
	return nil
}

func (r *relay) finish(o outcome) {
	r.queue.finish(o, time.Now())
	if o.published > 0 {
		r.outbox.wakeup.published(o.published)
		r.outbox.direct.reset()
		r.pollSoon()
	}
}

func (r *relay) pollSoon() {
	r.interval = minPoll
	if time.Until(r.nextPoll) > minPoll {
		r.nextPoll = time.Now().Add(minPoll)
	}
}
