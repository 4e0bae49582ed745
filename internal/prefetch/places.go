package prefetch

import (
	"context"
	"math"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

const (
	// MaxConcurrency is the highest [Concurrency.Limit].
	MaxConcurrency = 1000

	// completionsPerPermit is how many completed messages let one failed message step aside.
	completionsPerPermit = 10
)

// Concurrency is a handler's request to get several messages of each shard at once.
type Concurrency struct {
	// Limit is the number of places, over all shards of the subscription.
	Limit int

	// Entity is called with each message as the subscriber has read it. It may fail or panic.
	Entity func(*message.Message) (string, error)

	// WarnOfNoKey is called for a message that has no partition key, record key or entity.
	WarnOfNoKey func()
}

// places limits the attempts of one subscription's handler. There is no limit until the handler asks for a [Concurrency].
//
// A shard reserves a place before it delivers a message, and the message takes the place when its attempt begins.
// Reservations hold back only the shards. If they also held back a message that returns from a pause, a subscriber
// decorator that waits for that message's ack would keep the reserved places unused for ever.
type places struct {
	asked       chan struct{} // closed once concurrency is set, which then never changes
	concurrency *Concurrency
	permits     chan struct{}

	mu          sync.Mutex // guards what follows, and the state of each Place
	limit       int
	count       [placeStates]int
	requests    [placeStates][]request // oldest first. A shard asks for one new message at a time, so shards take turns.
	completions int
	isCapped    bool
}

type placeState int

const (
	placeNone placeState = iota
	placeReserved
	placeTaken
	placeStates
)

type request struct {
	place   *Place
	granted chan struct{}
}

func newPlaces() *places {
	return &places{asked: make(chan struct{}), permits: make(chan struct{}, MaxConcurrency), limit: math.MaxInt}
}

// always is a closed channel.
var always = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

func (ps *places) hasRoom(state placeState) bool {
	if state == placeReserved {
		return ps.count[placeTaken]+ps.count[placeReserved] < ps.limit
	}
	return ps.count[placeTaken] < ps.limit
}

func (ps *places) set(p *Place, state placeState) {
	ps.count[p.state]--
	ps.count[state]++
	p.state = state
}

// grant hands out the free places. Afterwards no request waits for which there is room.
func (ps *places) grant() {
	for _, state := range []placeState{placeTaken, placeReserved} {
		for len(ps.requests[state]) > 0 && ps.hasRoom(state) {
			oldest := ps.requests[state][0]
			ps.requests[state] = slices.Delete(ps.requests[state], 0, 1)
			ps.set(oldest.place, state)
			close(oldest.granted)
		}
	}
}

// Place is one delivery's claim to a place among its handler's concurrent attempts. It is safe for concurrent use.
type Place struct {
	// Limits are those of the message's queue.
	Limits Limits

	// Keys are those by which the message was ordered. It is empty if the subscription had no [Concurrency] then.
	Keys []string

	all   *places
	state placeState
}

// Limits says how far a queue can honour a [Concurrency].
type Limits struct {
	// Obstacle is why it cannot at all, with the remedy, or "".
	Obstacle string

	// InFlight is how many messages the broker allows in flight over all shards, or 0 if it sets no limit.
	InFlight int
}

// PlaceOf returns the place of a message that one of this module's subscribers has delivered without a [Reader], or nil.
//
// A copy of such a message can have the same context. A subscriber decorator makes one for the same handler, but GoChannel
// makes one for another handler. So a copy counts only if the caller knows that its handler has one of those subscribers.
func PlaceOf(msg *message.Message, mayBeCopy bool) *Place {
	if f, ok := msg.Context().Value(flightKey{}).(*flight); ok && (mayBeCopy || f.msg == msg) {
		return f.place
	}
	return nil
}

// Ask sets the subscription's concurrency. The first call counts. The queue must have no obstacle.
func (p *Place) Ask(c *Concurrency) {
	p.all.mu.Lock()
	defer p.all.mu.Unlock()
	if p.all.concurrency == nil {
		p.all.concurrency, p.all.limit = c, c.Limit
		close(p.all.asked)
	}
}

// Cap limits the places of [Place.Ask] to n, which is how many transactions the handler can have. The last call counts.
// The first one voids all permits, because the messages that have earned them were filtered before the transaction.
// It returns the limit that was asked for.
func (p *Place) Cap(n int) (asked int) {
	ps := p.all
	ps.mu.Lock()
	defer ps.mu.Unlock()
	for !ps.isCapped {
		select {
		case <-ps.permits:
		default:
			ps.isCapped, ps.completions = true, 0
		}
	}
	ps.limit = min(n, ps.concurrency.Limit)
	ps.grant()
	return ps.concurrency.Limit
}

// Complete notes that the handler has completed the message, which earns a part of a permit.
func (p *Place) Complete() {
	ps := p.all
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if ps.completions++; ps.completions%completionsPerPermit == 0 && len(ps.permits) < min(ps.limit, cap(ps.permits)) {
		ps.permits <- struct{}{}
	}
}

// Permits returns the channel from which a failed message receives a permit to leave its place during its pauses. A nil
// Place has none.
func (p *Place) Permits() <-chan struct{} {
	if p == nil {
		return nil
	}
	return p.all.permits
}

// Take waits for a place, unless the message with ctx has one. Its HandlerTimeout does not pass meanwhile. Take fails
// if ctx ends first, or the shard is given up. A nil Place never waits.
func (p *Place) Take(ctx context.Context) (isTaken, hasWaited bool) {
	if p == nil {
		return true, false
	}
	granted := p.request(placeTaken)
	if async.IsClosed(granted) {
		return true, false
	}
	SetWaiting(ctx, true)
	defer SetWaiting(ctx, false)
	return p.await(ctx, placeTaken, granted), true
}

// Leave frees the place if the message has taken it. A nil Place ignores it.
func (p *Place) Leave() {
	if p != nil {
		p.free(placeTaken)
	}
}

// request returns a channel that is closed when p has got the state.
func (p *Place) request(state placeState) <-chan struct{} {
	p.all.mu.Lock()
	defer p.all.mu.Unlock()
	if p.state == state || p.all.hasRoom(state) {
		p.all.set(p, state)
		return always
	}
	granted := make(chan struct{})
	p.all.requests[state] = append(p.all.requests[state], request{place: p, granted: granted})
	return granted
}

// await reports whether a request is granted before ctx ends or its shard is given up. Otherwise it withdraws it.
func (p *Place) await(ctx context.Context, state placeState, granted <-chan struct{}) bool {
	select {
	case <-granted:
	case <-ctx.Done():
	case <-Releasing(ctx):
	}
	if ctx.Err() != nil || IsReleasing(ctx) {
		p.withdraw(state, granted)
		return false
	}
	return true
}

// withdraw undoes a request, whether or not it was granted.
func (p *Place) withdraw(state placeState, granted <-chan struct{}) {
	p.all.mu.Lock()
	p.all.requests[state] = slices.DeleteFunc(p.all.requests[state], func(r request) bool { return r.granted == granted })
	p.all.mu.Unlock()
	p.free(state)
}

// free gives the place up if it is in that state.
func (p *Place) free(state placeState) {
	p.all.mu.Lock()
	defer p.all.mu.Unlock()
	if p.state == state {
		p.all.set(p, placeNone)
		p.all.grant()
	}
}
