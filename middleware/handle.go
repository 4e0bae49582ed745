package middleware

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"runtime/debug"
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
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// state is what became of a message when it was handed to the handler.
type state uint8

const (
	unreached state = iota // another middleware has kept it from the handler
	settled                // its effects are committed, or were before, or it is held
	failed
	postponed // it must wait: the database, another transaction or the end of the subscription
)

// delivery is what subscriber and middleware know together about one message.
type delivery struct {
	*subscription
	message *message.Message // as it came
	held    *core.Held       // nil for one from the broker
	context context.Context  //nolint:containedctx // of the message: it ends when the broker takes it back

	hangs    <-chan struct{}  // closed when the handler ignores that its time is over
	turn     *turn            // in a group; nil if it is alone
	copy     *message.Message // that the handler's middlewares have
	claim    core.Claim
	entity   string
	position int64  // of Sequence; 0 if it has none
	invalid  error  // why it can't be identified
	outcome  string // of a settled one

	mu       sync.Mutex // guards what follows: Watermill's InstantAck acknowledges before the handler runs
	state    state
	err      error // of a failed one
	outputs  []core.Output
	returned []*message.Message
}

type deliveryKey struct{ *protection } // a router can have several

// copyContext is the context of a delivery's copy. It has the values of the message's context, and ends with
// another one, which the messages of a group share.
type copyContext struct {
	context.Context
	delivery *delivery
}

func (c *copyContext) Value(key any) any {
	switch key := key.(type) {
	case sqldb.ProtectedKey:
		return true
	case deliveryKey:
		if key.protection == c.delivery.protection {
			return c.delivery
		}
	}
	if value := c.Context.Value(key); value != nil { // package context asks for the one that ends it
		return value
	}
	return c.delivery.context.Value(key)
}

// settle notes what became of the message.
func (d *delivery) settle(s state, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.state, d.err = s, err
}

// result returns what became of the message so far.
func (d *delivery) result() (state, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.state, d.err
}

var errContextReplaced = errors.New("middleware: Deduplicate can't protect a message whose context was replaced by another middleware; derive the new one from msg.Context()")

var errTwice = errors.New("middleware: the handler is protected by two plugins; add Deduplicate once, or limit each with Handlers")

// middleware is [protection.protect] for handlers that [surround] has not found.
func (p *protection) middleware(h message.HandlerFunc) message.HandlerFunc {
	protected := p.protect(h)
	return func(msg *message.Message) ([]*message.Message, error) {
		if d, ok := msg.Context().Value(deliveryKey{p}).(*delivery); ok && d.surrounded {
			return h(msg)
		}
		return protected(msg)
	}
}

// protect runs the handler in a transaction.
func (p *protection) protect(h message.HandlerFunc) message.HandlerFunc {
	observed := p.observer.Handler(h)
	return func(msg *message.Message) (returned []*message.Message, err error) {
		ctx := msg.Context()
		d, ok := ctx.Value(deliveryKey{p}).(*delivery)
		if !ok {
			if r := routeFrom(ctx); r.handler != "" && !p.covers(r) {
				return h(msg)
			}
			return nil, errContextReplaced
		}
		before, _ := sqldb.TxFromContext(d.context) // GoChannel can keep the context of the handler that published
		if tx, _ := sqldb.TxFromContext(ctx); tx != before {
			return nil, errTwice
		}
		switch before, err := d.result(); {
		case before == settled: // a middleware outside, such as Retry, calls again
			return d.returned, nil
		case before == failed && errors.Is(err, deduplicator.ErrTxEnded): // it would find its own key, and be a copy
			return nil, err
		case before == failed && ctx.Err() != nil: // Timeout leaves the context of one attempt to the next
			return nil, fmt.Errorf("middleware: a Retry before a Timeout needs ResetContextOnRetry; the attempt before failed: %w", err)
		}
		if !d.isKnown() {
			if err := d.learn(ctx, routeFrom(ctx)); err != nil {
				return nil, err
			}
		}
		ended := true
		defer func() {
			if ended { // its goroutine, by runtime.Goexit: the Router would leave the message without an answer
				d.settle(failed, errGoexit)
				d.copy.Nack()
			}
		}()
		s, err := d.observed(ctx, msg, observed)
		ended = false
		d.settle(s, err)
		switch {
		case s == settled:
			return d.returned, nil
		case s == failed && p.returnErrors:
			return nil, err
		}
		return nil, nil // the subscriber sees to it
	}
}

// handle tries until the message needs to wait no longer.
func (d *delivery) handle(ctx context.Context, msg *message.Message, h message.HandlerFunc) (state, error) {
	sqldb.GrowStack()
	if d.claim.Handler == "" {
		d.invalid = d.identify(msg)
	}
	if d.invalid != nil {
		return failed, d.invalid
	}
	survived, err := d.beware(ctx)
	if err != nil {
		return failed, err
	}
	defer survived()
	began, told := time.Now(), time.Time{}
	for pause := 50 * time.Millisecond; ; pause = min(2*pause, 5*time.Second) {
		called, err := d.attempt(ctx, msg, h)
		switch {
		case err == nil:
			return settled, nil
		case timedOut(d.context) && called:
			return failed, prefetch.ErrTimeout
		case d.context.Err() != nil: // the broker has taken it back, or the subscription ends
			return postponed, nil
		case ctx.Err() != nil && !called: // a deadline of another middleware, before it was the handler's turn
			return postponed, nil
		case !waiting(err):
			return failed, err
		}
		d.member.Waits(err, 3*pause+time.Second)
		if time.Since(told) > time.Minute && time.Since(began) > time.Second {
			told = time.Now()
			d.logger.Error("Message waits", err, d.fields().Add(watermill.LogFields{"since": began.Format(time.RFC3339)}))
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return postponed, nil
		case <-d.closing:
			return postponed, nil
		}
	}
}

// identify finds out what the message is to be known by.
func (d *delivery) identify(msg *message.Message) (err error) {
	defer recovered(&err)
	d.claim = core.Claim{Handler: d.route.handler, Held: d.held}
	key, err := d.key(msg)
	switch {
	case err != nil && !errors.Is(err, deduplicator.ErrNoKey):
		return fmt.Errorf("%w: %w", deduplicator.ErrNoKey, err)
	case err != nil:
		return err
	case key == "":
		return fmt.Errorf("%w: it is empty", deduplicator.ErrNoKey)
	}
	d.claim.Key = key
	if d.fingerprint != nil {
		sum := sha256.Sum256(d.fingerprint(msg))
		d.claim.Fingerprint = sum[:4] // short, since it is stored with each key, and only tells mistakes
	}
	if d.held == nil { // otherwise its age does not matter any more
		if d.claim.Published, err = d.store.PublishedAt(msg); err != nil {
			return err
		}
	}
	if d.config.entity != nil {
		d.entity, err = ordering.EntityOf(msg, d.config.entity)
	}
	if d.entity == "" && d.keepOrder == 0 { // a guard that needs one says so itself
		d.entity, err = msg.Metadata.Get(envelope.PartitionKey), nil
	}
	if err != nil || d.number == nil {
		return err
	}
	d.position, err = d.number(msg)
	return err
}

// recovered turns a panic of the service's code into an error.
func recovered(err *error) {
	if value := recover(); value != nil {
		*err = &PanicError{Value: value, Stack: debug.Stack()}
	}
}

// slowly is when a handler that does not return is reported.
var slowly = 30 * time.Second

// attempt is one transaction, or a few after deadlocks.
func (d *delivery) attempt(ctx context.Context, msg *message.Message, h message.HandlerFunc) (called bool, err error) {
	defer recovered(&err)
	d.outcome = Processed
	var outputs []core.Output
	stale := false
	work := func(ctx context.Context, tx *core.Tx) error {
		outputs = nil
		wake, err := d.admit(ctx, tx, msg)
		switch {
		case err != nil && !errors.Is(err, ordering.ErrStale):
			return err
		case err != nil || stale: // it counts as done, for its key and its sequence
			d.outcome = Stale
			d.logger.Info("Event is stale and is dropped", d.fields())
		default:
			called = true
			defer d.member.IfSlow(slowly, d.reportSlow)()
			if outputs, err = d.call(ctx, msg, h); err != nil {
				return err
			}
		}
		if wake {
			if err := tx.Wake(ctx, d.entity); err != nil {
				return err
			}
		}
		if d.trail {
			if err := tx.Trail(ctx, d.event()); err != nil {
				return err
			}
		}
		return tx.Store(ctx, d.outbox, outputs)
	}
	claim := d.claim
	if d.guarded != nil && d.held == nil {
		if args, err := d.guardArgs(msg); err == nil { // otherwise the guard says so when it is asked
			claim.Guarded, claim.GuardArgs = d.guarded, args
		}
	}
	isNew, err := d.store.Process(ctx, claim, work)
	if isStale(err) { // from a handler that keeps the version itself: what it wrote is rolled back
		stale = true
		isNew, err = d.store.Process(ctx, d.claim, work)
	}
	if err != nil {
		return called, err
	}
	if !isNew { // or nobody knows whose commit it was: then the outbox sends what is stored
		d.outbox.Leave(ctx, outputs...)
		outputs = nil
		d.outcome = Duplicate
	}
	d.publish(outputs)
	return called, nil
}

// event describes the message for the trail of its entity.
func (d *delivery) event() core.Event {
	return core.Event{Key: d.claim.Key, Entity: d.entity, Number: d.position, Stale: d.outcome == Stale}
}

// publish says that the message is done, and lets the Router publish its outputs.
func (d *delivery) publish(outputs []core.Output) {
	for _, out := range outputs {
		if !out.First {
			d.outbox.Release(d.context, out)
		}
	}
	if d.outcome == Duplicate {
		d.logger.Debug("Message is a copy and is dropped", d.fields())
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.state, d.err = settled, nil
	d.outputs, d.returned = nil, nil
	for _, out := range outputs {
		if out.First { // the outbox sends the others, in their turn
			d.outputs, d.returned = append(d.outputs, out), append(d.returned, out.Message)
		}
	}
}

// reportSlow says that the handler is still running.
func (d *delivery) reportSlow() error {
	cause := errors.New("does it write through another connection than middleware.Tx, and wait for itself?")
	d.logger.Error("Handler is still running", cause, d.fields())
	return fmt.Errorf("the handler is still running: %w", cause)
}

// call runs the handler with a message of its own, and returns what is to be published.
func (d *delivery) call(ctx context.Context, msg *message.Message, h message.HandlerFunc) ([]core.Output, error) {
	own := envelope.ForHandler(msg)
	own.SetContext(ctx)
	returned, err := h(own)
	if err != nil {
		return nil, err
	}
	if drain.IsClosed(own.Nacked()) {
		return nil, errors.New("middleware: the handler has nacked the message")
	}
	return d.toOutputs(returned)
}

// errBehind says that an earlier event of the entity is held.
var errBehind = errors.New("middleware: an earlier event of its entity is held")

// admit asks, now that the message is claimed, whether its entity is on hold, and then the
// guards. It reports whether held events of the entity may be waiting for this one.
func (d *delivery) admit(ctx context.Context, tx *core.Tx, msg *message.Message) (wake bool, err error) {
	if d.keepOrder > 0 && (d.held == nil || d.held.Entity == "") { // that one may have been held before its entity was known
		if wake, err = tx.OnHold(ctx, d.entity); err != nil {
			return false, err
		}
		if wake && d.number == nil { // otherwise the numbers decide
			return false, errBehind
		}
	}
	if tx.Admitted() {
		return false, nil
	}
	judges := make([]ordering.Judge, len(d.guards))
	for i, guard := range d.guards {
		judges[i] = ordering.OneByOne(guard, tx.Tx, d.route.handler)
	}
	return wake, d.judge(ctx, msg, judges)
}

// judge asks the guards.
func (d *delivery) judge(ctx context.Context, msg *message.Message, judges []ordering.Judge) error {
	if number, ok := d.message.Metadata[envelope.Producer]; ok { // for RejectReplayed alone
		msg.Metadata.Set(envelope.Producer, number)
		defer delete(msg.Metadata, envelope.Producer)
	}
	for _, judge := range judges {
		err := judge.Admit(ctx, msg)
		late := d.held != nil && (errors.Is(err, producer.ErrFenced) || errors.Is(err, producer.ErrInvalidStamp)) // its number still tells a replay
		if err != nil && !late {
			return err
		}
	}
	return nil
}

// correlation is the field of Watermill's CorrelationID middleware.
const correlation = "correlation_id"

// toOutputs makes outputs of what the handler has returned.
func (d *delivery) toOutputs(returned []*message.Message) ([]core.Output, error) {
	if len(returned) > 0 && d.route.publisher == noPublisher { // the Router would refuse them after the commit
		return nil, Permanent(message.ErrOutputInNoPublisherHandler)
	}
	outputs := make([]core.Output, len(returned))
	for i, msg := range returned {
		if msg == nil {
			return nil, fmt.Errorf("middleware: message %d that the handler has returned is nil", i+1)
		}
		own := message.Metadata{} // several can have the same map
		maps.Copy(own, msg.Metadata)
		msg.Metadata = own
		inherited := envelope.ForOutput(msg.Metadata, d.message.Metadata)
		if id := d.message.Metadata[correlation]; id != "" && msg.Metadata[correlation] == "" { // Watermill's CorrelationID would do it after it is stored
			msg.Metadata[correlation] = id
		}
		refused := outbox.StampKey(d.publisher, d.route.publishTopic, msg) // also when it is sent, if there is no other key
		entity := msg.Metadata[envelope.PartitionKey]
		if entity == "" && d.config.entity != nil {
			if id := ask(d.config.entity, msg); id != "" {
				entity, msg.Metadata[envelope.PartitionKey] = id, id
			}
		}
		if entity == "" && refused != nil {
			entity = cmp.Or(inherited, d.entity)
			switch p, _ := d.publisher.(stamping); {
			case entity != "":
				msg.Metadata[envelope.PartitionKey] = entity
			case p.isAlone(): // it would refuse the message after the commit, each time
				return nil, Permanent(fmt.Errorf("middleware: message %d that the handler has returned: %s", i+1, refused.Error()))
			}
		}
		if entity == "" { // in the order of its cause, at least
			entity = d.entity
		}
		outputs[i] = core.Output{Entity: entity, Topic: d.route.publishTopic, Message: msg}
	}
	return outputs, nil
}

// toHeld describes the message as it is held, without its content.
func (d *delivery) toHeld(reason deduplicator.Reason, cause error) core.Held {
	h := core.Held{Topic: d.topic, Reason: reason, Error: describe(cause)}
	switch reason {
	case deduplicator.NoKey, deduplicator.NoEntity, deduplicator.Conflict, deduplicator.TooOld: // they block nobody
		return h
	}
	if d.number != nil && d.position < 1 { // it has no place in the sequence
		return h
	}
	if d.keepOrder > 0 && !errors.Is(cause, producer.ErrFenced) { // its successor's events go on
		h.Entity, h.Position = d.entity, d.position
	}
	return h
}

// Deaths of the process with a message in work.
const (
	suspicious = 3 // from then on it is handled alone
	deadly     = 5
)

// beware notes that the message is in work if a message may have killed a process a short
// time ago. It returns what is to be done when this process has survived it.
func (d *delivery) beware(ctx context.Context) (survived func(), err error) {
	forget := func() {}
	if d.member.Careful() {
		times, err := d.store.Suspect(ctx, d.claim)
		if err == nil { // otherwise the database is away, and the message will wait for it
			forget = func() { _ = d.store.Clear(ctx, d.claim) } // or it is counted once too often
		}
		switch {
		case times > deadly:
			forget()
			return nil, errCrashing
		case times >= suspicious:
			d.alone.Lock()
			return func() { d.alone.Unlock(); forget() }, nil
		}
	}
	d.alone.RLock()
	return func() { d.alone.RUnlock(); forget() }, nil
}

// fields are what a line of the log says about the message: ids, and nothing of its content.
func (d *delivery) fields() watermill.LogFields {
	return watermill.LogFields{"handler": d.route.handler, "topic": d.topic, "message_uuid": d.message.UUID, "key": d.claim.Key}
}
