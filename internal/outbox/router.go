package outbox

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// handlerWait is how long the last pass waits for the Router's handlers. Protected ones get as long to finish.
const handlerWait = 20 * time.Second

// routerLink orders the shutdown of a Router around the last pass of an outbox: first the running handlers finish,
// because they may store outputs, and last their publishers are closed, because the outbox may share one.
type routerLink struct {
	running atomic.Int64
	relay   atomic.Pointer[relayRun] // Nil until the outbox has subscribed.
}

type relayRun struct{ closing, stopped <-chan struct{} }

func linkTo(router *message.Router) *routerLink {
	link := &routerLink{}
	if bound, err := routerbind.Bind(router); err == nil { // Otherwise the last pass does not wait.
		bound.AddOutermostMiddleware(link.count)
		bound.AddOutermostPublisherDecorator(link.guard)
	}
	return link
}

func (l *routerLink) count(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		l.running.Add(1)
		defer l.running.Add(-1)
		return next(msg)
	}
}

func (l *routerLink) awaitHandlers() {
	for deadline := time.Now().Add(handlerWait); l.running.Load() > 0 && time.Now().Before(deadline); {
		time.Sleep(minPoll)
	}
}

// started notes that the relay runs until ctx is cancelled. Stopped must be called after its last pass.
func (l *routerLink) started(ctx context.Context) (stopped func()) {
	done := make(chan struct{})
	l.relay.Store(&relayRun{closing: ctx.Done(), stopped: done})
	return func() { close(done) }
}

func (l *routerLink) guard(publisher message.Publisher) (message.Publisher, error) {
	if publisher == nil {
		return publisher, nil
	}
	return guardedPublisher{publisher, l}, nil
}

// guardedPublisher is a handler's publisher that stays open until the outbox has made its last pass.
type guardedPublisher struct {
	message.Publisher
	link *routerLink
}

func (p guardedPublisher) Close() error {
	if relay := p.link.relay.Load(); relay != nil {
		select {
		case <-relay.closing:
			<-relay.stopped
		case <-time.After(leaderPoll): // Close signals the handlers just before it cancels their context.
		}
	}
	return p.Publisher.Close()
}

// Unguarded returns a handler's publisher without what [Outbox.Plugin] has wrapped around it.
func Unguarded(publisher message.Publisher) message.Publisher {
	if guarded, ok := publisher.(guardedPublisher); ok {
		return Unguarded(guarded.Publisher)
	}
	return publisher
}
