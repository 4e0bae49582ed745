package plain

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/cespare/xxhash/v2"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

const (
	warnLoop = "a message with a permanent error is redelivered for ever: add Watermill's PoisonQueueWithFilter with " +
		"middleware.IsPoison before the middleware, or let the broker dead-letter nacked messages"
	warnForwarder = "the handler refuses an envelope of Watermill's Forwarder. A Forwarder is recognized only if no other " +
		"middleware runs between this one and its handler: pass its HandlerName to middleware.ExceptHandlers"
	warnHeld = "the handler has held messages, which only the plugin retries and which later events overtake: " +
		"run an instance with middleware.Deduplicate until they are done, or skip them with the held command"

	checkInterval = time.Minute
	checkTimeout  = 2 * time.Second

	// maxFailures bounds the permanent failures that are remembered.
	maxFailures = 1024
)

func logWarning(logger watermill.LoggerAdapter, warning string, fields watermill.LogFields) {
	logger.Error("Check the set-up", errors.New(warning), fields)
}

// loopDetector notices a message that comes back after a permanent error. A middleware cannot see whether a
// PoisonQueue surrounds it or the broker has a dead letter queue, and with either there is nothing to warn of.
type loopDetector struct {
	mu     sync.Mutex
	nacks  map[uint64]<-chan struct{} // Of the last delivery of each failed message.
	warned bool

	forwarderWarning sync.Once
}

// note takes the error of a delivery. It logs the warning once, and reports whether it has done so now.
func (d *loopDetector) note(logger watermill.LoggerAdapter, msg *message.Message, err error) (warned bool) {
	if !IsPermanent(err) {
		return false
	}
	if routerbind.IsEnvelope(msg) {
		d.forwarderWarning.Do(func() {
			logWarning(logger, warnForwarder, watermill.LogFields{"handler": message.HandlerNameFromCtx(msg.Context())})
		})
	}
	id := xxhash.Sum64String(msg.UUID) ^ xxhash.Sum64(msg.Payload)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.warned {
		return false
	}
	if async.IsClosed(d.nacks[id]) {
		d.warned, d.nacks = true, nil
		logWarning(logger, warnLoop, watermill.LogFields{
			"handler":      message.HandlerNameFromCtx(msg.Context()),
			"message_uuid": text.ID(msg.UUID),
			"cause":        text.Loggable(err).Error(),
		})
		return true
	}
	if d.nacks == nil || len(d.nacks) >= maxFailures {
		d.nacks = map[uint64]<-chan struct{}{}
	}
	d.nacks[id] = msg.Nacked()
	return false
}

// noteFailure warns of a loop. Held doctor learns of it in this process, or from the heartbeats of an outbox.
func (h *handler) noteFailure(msg *message.Message, err error) {
	if h.loops.note(h.Logger, msg, err) {
		warning := "handler " + text.ID(h.executor.Route.Handler) + ": " + warnLoop
		h.storeWarnings.Store(warning, true)
		h.Policy.Store.Warn(warning)
	}
}

// checks is the state of a handler's periodic checks. They run on the path of a message, because a middleware has no
// lifetime of its own in which a goroutine could run.
type checks struct {
	next    atomic.Pointer[time.Time]
	hasHeld atomic.Bool
}

// isDue reports true to one caller per interval.
func (c *checks) isDue() bool {
	next := c.next.Load()
	if next != nil && time.Until(*next) > 0 {
		return false
	}
	return c.next.CompareAndSwap(next, new(time.Now().Add(checkInterval)))
}

// check logs the store's new warnings, and warns when the handler has begun to have held messages.
func (h *handler) check(ctx context.Context) {
	store, name := h.Policy.Store, h.executor.Route.Handler
	for _, warning := range store.Warnings() {
		if _, logged := h.storeWarnings.LoadOrStore(warning, true); !logged {
			logWarning(h.Logger, warning, nil)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	db, hasHeld := store.Database(), false
	query := db.Bind("SELECT EXISTS (SELECT 1 FROM {held_messages} WHERE consumer_name = ?)")
	if err := db.QueryRowContext(ctx, query, sqldb.EncodeKey(name)).Scan(&hasHeld); err != nil {
		return // The message's own transaction reports an outage.
	}
	if hadHeld := h.checks.hasHeld.Swap(hasHeld); hasHeld && !hadHeld {
		h.executor.LogWarning(warnHeld)
	}
}
