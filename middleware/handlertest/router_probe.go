package handlertest

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain/failure"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// probe delivers one event at a time to a handler, and watches it at both ends of the handler's middlewares: where the
// message arrives from the subscriber, and around the handler's function.
type probe struct {
	route   routerbind.Route
	handler message.HandlerFunc
	publish func(entity, version int) error

	current    atomic.Pointer[delivery]
	hasSurplus atomic.Bool // A message has arrived that no delivery was waiting for.

	// stopped ends when one of the router's goroutines reaches a verdict, which is then its cause.
	stopped context.Context //nolint:containedctx // It is a latch.
	stop    context.CancelCauseFunc
}

// delivery is one call of [RouterTest.Publish], until its message is acked.
type delivery struct {
	probe     *probe
	arrivals  chan *message.Message // the message, and its redelivery after each nack
	published chan struct{}         // closed when Publish has returned

	mu        sync.Mutex // guards what follows
	plan      plan
	message   *message.Message // the latest arrival
	interrupt func()           // cancels the context of that message
	seen      observation
}

// observation is what has become of a delivery.
type observation struct {
	payload []byte

	isReached bool // An attempt has passed all middlewares, and has set the next four fields.
	claim     core.Claim
	order     executor.OrderCheck
	hasPlugin bool
	isWatched bool // NewFailureHandling is in charge, so a poisoned message has poisonErr.

	faultAttempt   int  // the middleware.Attempt that has met the fault
	isRetried      bool // Another attempt has followed the fault.
	isFaultCounted bool // The fault has used up one of the message's attempts.

	abortedTx        *sql.Tx // the transaction that [failingStatements] has rolled back
	commitsWithoutTx bool    // An attempt has committed although the handler had only an ended transaction.

	asksForTx      bool  // In its last run, the handler has asked for its transaction.
	usesTx         bool  // It has also passed its context on, as it does to a statement.
	returnsOutputs bool  // in that run
	handlerErr     error // of that run
	attemptErr     error // of the last failed attempt, as NewFailureHandling has got it
	poisonErr      error
}

// failure returns why the event has not taken effect, or nil if it has or was dropped.
func (o observation) failure() error {
	if o.isDropped() {
		return o.poisonErr
	}
	return cmp.Or(o.poisonErr, o.handlerErr)
}

func (o observation) isDropped() bool { return !o.isReached || executor.IsStale(o.handlerErr) }

type deliveryKey struct{}

var (
	errSurplus = cannotJudge("the handler gets more than one message for each call of Publish",
		"Let Publish send one event, begin with an empty topic, and send the service's own outputs to another Pub/Sub.")
	errGoexit = errors.New("it has ended its goroutine, as t.Fatal does")
)

func attachProbe(router *message.Router, test RouterTest) (*probe, error) {
	bound, err := routerbind.Bind(router)
	if err != nil {
		return nil, err
	}
	handler := bound.Handler(test.Handler)
	p := &probe{route: handler.Route, handler: *handler.Func, publish: test.Publish}
	p.stopped, p.stop = context.WithCancelCause(context.Background())
	// Replace the function, because even the last middleware would run outside the plugin's transaction.
	*handler.Func = p.handle
	router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(p.noteArrival))
	return p, nil
}

// finish is called after the router has closed, and returns the verdict. What the probe has found comes first, because it
// can have misled a check: after an early ack, for example, the event seems to have been dropped.
func (p *probe) finish(checkErr error) error {
	verdict := cmp.Or(context.Cause(p.stopped), checkErr)
	if d := p.current.Load(); d != nil {
		select {
		case <-d.published:
		case <-time.After(patience): // Publish hangs, which deliver has reported.
		}
	}
	if p.hasSurplus.Load() {
		return errSurplus
	}
	return verdict
}

func (p *probe) noteArrival(msg *message.Message) {
	if msg == nil || message.HandlerNameFromCtx(msg.Context()) != p.route.Handler {
		return
	}
	if d := p.current.Load(); d == nil || !d.accept(msg) {
		p.hasSurplus.Store(true)
		p.stop(errSurplus)
	}
}

// accept takes msg as the delivery's message, unless it already has one that was not nacked.
func (d *delivery) accept(msg *message.Message) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.message != nil && !async.IsClosed(d.message.Nacked()) {
		return false
	}
	ctx, cancel := context.WithCancel(context.WithValue(msg.Context(), deliveryKey{}, d))
	msg.SetContext(executor.ReportWaits(failure.WithWatcher(ctx, d), d.probe.judgeWait))
	d.message, d.interrupt, d.seen.payload = msg, cancel, bytes.Clone(msg.Payload)
	select {
	case <-d.arrivals: // Nobody needs the nacked message any more.
	default:
	}
	d.arrivals <- msg
	return true
}

// judgeWait ends the test if the library makes a message wait until the program is fixed, or cannot prove it new.
func (p *probe) judgeWait(cause error) {
	switch text := cause.Error(); {
	case strings.Contains(text, "without its message's context"):
		p.stop(ruleTransaction.broken("the library refuses a write outside the transaction: "+text, remedyStrayWrite))
	case errors.Is(cause, deduplicator.ErrInvalidOption):
		p.refused(cause)
	case errors.Is(cause, deduplicator.ErrTooOld):
		p.stop(cannotJudge("the store's Retention refuses an event: "+text, "Let Publish give each event the present time, "+
			"where Retention reads it. By default, that is the metadata field "+ordering.PublishedAtMetadata+", in RFC 3339. "+
			"This library's publishers set it in production, but a GoChannel does not."))
	}
}

func (p *probe) refused(err error) { p.stop(fmt.Errorf("the library refuses the set-up: %w", err)) }

// AttemptFailed implements [failure.Watcher].
func (d *delivery) AttemptFailed(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.seen.attemptErr = err
	if errors.Is(err, deduplicator.ErrInvalidOption) {
		d.probe.refused(err)
	}
}

// Poisoned implements [failure.Watcher].
func (d *delivery) Poisoned(cause error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.seen.poisonErr = cause
}

func (d *delivery) state() (*message.Message, observation) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.message, d.seen
}

// handle takes the place of the handler's function.
func (p *probe) handle(msg *message.Message) ([]*message.Message, error) {
	if d := p.current.Load(); d != nil {
		// A middleware may have replaced the context or the UUID.
		arrived, _ := d.state()
		if arrived != nil && (msg.Context().Value(deliveryKey{}) == d || msg.UUID == arrived.UUID) {
			return d.attempt(msg, arrived)
		}
	}
	// The message is not the test's. The plugin may be retrying one that it has held earlier.
	return p.handler(msg)
}

// deliver publishes an event, and waits until it is acked.
func (p *probe) deliver(entity, version int, plan plan) (observation, error) {
	d := &delivery{probe: p, plan: plan, arrivals: make(chan *message.Message, 1), published: make(chan struct{})}
	p.current.Store(d)
	go d.publish(entity, version) // Publish may block until the ack.

	var acked <-chan struct{}
	published, timeout := d.published, time.After(patience)
	for isAcked := false; !isAcked || published != nil; {
		select {
		case <-published:
			published = nil
		case msg := <-d.arrivals:
			acked = msg.Acked()
		case <-acked:
			isAcked, acked = true, nil
		case <-timeout:
			p.stop(d.whyStuck(version, plan))
		case <-p.stopped.Done():
			return observation{}, context.Cause(p.stopped)
		}
	}
	_, seen := d.state()
	return seen, context.Cause(p.stopped)
}

func (d *delivery) publish(entity, version int) {
	defer close(d.published)
	err := errGoexit
	defer func() {
		if err != nil {
			d.probe.stop(cannotJudge(fmt.Sprintf("Publish fails for version %d: %v", version, err),
				"Let it succeed, also if it is called again for the same entity or event."))
		}
	}()
	err = d.probe.publish(entity, version)
}

func (d *delivery) whyStuck(version int, plan plan) error {
	msg, seen := d.state()
	what := fmt.Sprintf("version %d is not done after %v", version, patience)
	failure := seen.handlerErr
	if !seen.isReached {
		failure = seen.attemptErr
	}
	switch {
	case !async.IsClosed(d.published) && (msg == nil || async.IsClosed(msg.Acked())):
		return cannotJudge(what+": Publish has not returned", "Let it only send the event.")
	case msg == nil:
		return cannotJudge(what+": no message has arrived", fmt.Sprintf("Let every call of Publish send directly to the "+
			"topic %q of the handler's Pub/Sub, not through another handler. On a broker, also check the types in ForGroup, "+
			"and that nobody else reads the consumer group.", d.probe.route.SubscribeTopic))
	case failure != nil:
		return cannotJudge(fmt.Sprintf("%s: %v", what, failure), plan.remedyFor(failure))
	case async.IsClosed(msg.Nacked()):
		return cannotJudge(what+": its message was nacked, and has not come back",
			"Use a subscriber that redelivers nacked messages, or a failed event is lost.")
	}
	return cannotJudge(what, "Read the log for its error. If it only waits for a retry, shorten the pauses in this test.")
}

// remedyFor returns the advice for an error that the test has not planned.
func (p plan) remedyFor(failure error) string {
	mayBeLocked := errors.Is(failure, errRunning) || errors.Is(failure, context.DeadlineExceeded) ||
		sqldb.LockTimeout(failure) || sqldb.Transient(failure)
	switch {
	case p.ifItFails != "":
		return p.ifItFails
	case mayBeLocked:
		return "It may be waiting for its own lock or connection. " + outside + "."
	}
	return "Let the event succeed. Entities are new, so Publish must create the rows that the handler expects, and a fake " +
		"must answer for each API."
}
