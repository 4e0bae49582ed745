package middleware

import (
	"cmp"
	"context"
	"strconv"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	lookEvery  = 500 * time.Millisecond // for held messages that are due
	firstPause = time.Second            // doubled after each failure
	lastPause  = 10 * time.Minute
	together   = 8  // held messages of different entities that are tried at a time
	inRow      = 50 // of one entity that are read at a time
	cleanEvery = time.Minute
)

// tryHeld gives held messages that are due to the handler until ctx ends. One instance of
// the handler does it at a time.
func (s *subscription) tryHeld(ctx context.Context) {
	// The Router ends ctx at once when it closes; running handlers may finish.
	alive, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(drainTimeout, cancel) })()
	told := s.route.context(alive)
	var all sync.WaitGroup
	defer all.Wait()
	var busy sync.Map // entities, and messages without one
	places := make(chan struct{}, together)
	for sqldb.Pause(ctx, lookEvery) {
		if !s.member.Leads() {
			continue
		}
		due, err := s.store.Due(ctx, s.route.handler, 2*together)
		if err != nil && ctx.Err() == nil {
			s.logger.Error("Can't read held messages", err, watermill.LogFields{"handler": s.route.handler})
		}
		for _, first := range due {
			who := cmp.Or(first.Entity, "\x00"+strconv.FormatInt(first.ID, 10))
			if _, same := busy.LoadOrStore(who, true); same {
				continue
			}
			places <- struct{}{}
			all.Go(func() {
				s.retry(ctx, told, first)
				busy.Delete(who)
				<-places
			})
		}
	}
}

// retry tries a held message, and then those of its entity that wait behind it, until one
// fails.
func (s *subscription) retry(ctx, told context.Context, first core.Held) {
	for next := []core.Held{first}; len(next) > 0; {
		for _, h := range next {
			if ctx.Err() != nil || h.ID != first.ID && !h.Reason.Retried() || !s.retryOne(told, h) { // or it waits for a person
				return
			}
		}
		if first.Entity == "" {
			return
		}
		var err error
		if next, err = s.store.HeldOf(ctx, s.route.handler, first.Entity, inRow); err != nil {
			return // the next look finds them
		}
	}
}

// retryOne reports whether a held message is done.
func (s *subscription) retryOne(told context.Context, h core.Held) bool {
	began := time.Now()
	ctx, cancel := told, context.CancelFunc(func() {})
	if s.reader != nil && s.reader.Timeout() > 0 {
		ctx, cancel = context.WithTimeoutCause(told, s.reader.Timeout(), prefetch.ErrTimeout)
	}
	defer cancel()
	hangs := make(chan struct{})
	defer context.AfterFunc(ctx, func() { time.AfterFunc(graceTime, func() { close(hangs) }) })()
	d := &delivery{subscription: s, message: h.Message, held: &h, context: ctx, hangs: hangs}
	acked, state, err := s.hand(d)
	switch {
	case state == settled:
		s.outage.leave(d.outcome == Processed, nil, s.logger)
		s.logger.Info("Held message is done", d.fields().Add(watermill.LogFields{"attempts": h.Attempts + 1}))
		return true
	case state == postponed:
		return false
	case acked && s.returnErrors: // another middleware has seen to it
		return s.store.Drop(told, h) == nil
	}
	if err == nil {
		err = errOutside
	}
	reason := reasonFor(err)
	pause := pauseAfter(reason, h.Attempts+1)
	if now := d.toHeld(reason, err); d.claim.Key != "" && reason != deduplicator.Conflict && (h.Key != sqldb.EncodeKey(d.claim.Key) || h.Entity == "" && now.Entity != "") {
		now.ID, now.Key = h.ID, h.Key
		if err := s.store.Identify(told, d.claim, now); err != nil {
			s.logger.Error("Can't note which message is held", err, d.fields())
		}
	}
	h.Reason, h.Error = reason, describe(err)
	if err := s.store.Postpone(told, h, time.Since(began), pause); err != nil {
		s.logger.Error("Can't note that a held message failed again", err, d.fields())
	}
	fields := d.fields().Add(watermill.LogFields{"attempts": h.Attempts + 1, "reason": reason})
	if reason.Retried() {
		fields["next_try_in"] = pause.String()
	}
	s.logger.Error("Held message failed again", err, fields)
	return false
}

// pauseAfter returns when a held message is tried again.
func pauseAfter(reason deduplicator.Reason, attempts int) time.Duration {
	if reason == deduplicator.Behind {
		return 0 // it is its turn when nothing is before it
	}
	return sqldb.Jitter(min(firstPause<<min(attempts, 16), lastPause))
}

// clean deletes old keys until ctx ends.
func (s *subscription) clean(ctx context.Context) {
	for sqldb.Pause(ctx, cleanEvery) {
		if !s.member.Leads() {
			continue
		}
		if _, err := s.store.Clean(ctx, s.route.handler); err != nil && ctx.Err() == nil {
			s.logger.Error("Can't delete old keys", err, nil)
		}
	}
}
