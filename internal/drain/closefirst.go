package drain

import (
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// closeLag is how long after the end of a subscription's context Close is still expected. A Router that closes does
// both, on different goroutines.
const closeLag = time.Second

// CloseFirst makes Close close the inner subscriber before it ends the inner subscriptions' contexts, if enabled.
// Running handlers are still awaited first. Call it before Subscribe.
//
// The subscribers of watermill-nats need this. When only the context ends, they close their channel and then panic
// by sending a buffered message on it.
func (s *Subscriber) CloseFirst(enabled bool) *Subscriber {
	s.closeFirst = enabled
	return s
}

// awaitClose returns false if only one subscription is ending, so that the inner subscriber must stay open.
func (s *Subscriber) awaitClose() bool {
	select {
	case <-s.closing:
		return true
	case <-time.After(closeLag):
		return false
	}
}

// closeAndDiscard reads in while the inner subscriber closes, because its decorators wait for that. It nacks
// nothing: a nack would start the next delivery just as the channel is closed.
func (s *Subscriber) closeAndDiscard(in <-chan *message.Message, cancel func()) {
	var closer sync.WaitGroup
	closer.Go(func() {
		// A decorator may ignore Close, or wait in it for the context.
		defer cancel()
		defer time.AfterFunc(s.timeout+closeLag, cancel).Stop()
		_ = s.closeInner() // Close returns the error.
	})
	for range in {
	}
	closer.Wait()
}
