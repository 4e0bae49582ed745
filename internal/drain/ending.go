package drain

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// KeepsChannels says that the inner subscriber is known to close its channels only in Close, as that of watermill-http
// does, so that a subscription whose context ends need not wait for that. Call it before Subscribe.
func (s *Subscriber) KeepsChannels(known bool) *Subscriber {
	s.keepsChannels = known
	return s
}

// awaitEnd nacks what an inner subscription emits after its context has ended, and waits for its channel to close.
//
// Most subscribers close it at once, or when they have committed their offsets. Others leave that to their Close, which
// would in turn wait for this subscription. So after closeLag the inner subscriber is closed without waiting any longer.
// If it must stay open for other subscriptions, the wait ends at the timeout.
func (s *Subscriber) awaitEnd(in <-chan *message.Message) {
	ended := make(chan struct{})
	go func() { // It outlives the wait if the channel does: a sender would block without it.
		defer close(ended)
		for msg := range in {
			msg.Nack()
		}
	}()
	select {
	case <-ended:
		return
	case <-time.After(closeLag):
	}
	if s.keepsChannels && !async.IsClosed(s.closing) {
		return
	}
	for closing, timeout := s.closing, time.After(s.timeout); ; closing = nil {
		select {
		case <-ended:
			return
		case <-timeout:
			return
		case <-closing:
			_ = s.closeInner() // Close returns the error.
		}
	}
}

// closeInnerLast closes the inner subscriber when all subscriptions that may share it have ended.
func (s *Subscriber) closeInnerLast() error {
	if !s.keepsChannels {
		return After(s.together, s.inner).Close()
	}
	// Each handler closes the subscriber, and two concurrent calls of watermill-http's Close can close a channel twice.
	s.together.Lock()
	defer s.together.Unlock()
	return s.inner.Close()
}
