package sim_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"net"
	"strconv"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const (
	sharedEntity = "shared"
	slowHandler  = 120 * time.Millisecond // longer than a group may take
)

var (
	errHandler         = errors.New("unknown product")
	errPermanent       = errors.New("invalid quantity")
	errNetwork   error = &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
	errData            = json.Unmarshal([]byte(`"one"`), new(int))
)

// call is one run of the handler for an event. Effects and outputs carry its id, which tells those of a committed call
// from those of one that was rolled back.
type call struct {
	id      int
	event   *event
	at      time.Duration
	attempt int
	tx      *sql.Tx

	took      time.Duration
	gaveUp    bool // It returned nil halfway, after its context had ended.
	committed bool
	confirmed bool // Its instance learned of the commit at once.
	callbacks int  // runs of its AfterCommit function
	reminder  reminder
}

func (c call) String() string { return c.event.id + "#" + strconv.Itoa(c.id) }

func (i *instance) handle(msg *message.Message) ([]*message.Message, error) {
	return i.apply(msg.Context(), msg)
}

// batchHandler may name the message that failed, the wrong one, or none. A wrapper keeps some events from it.
func (i *instance) batchHandler(outbox *deduplicator.Outbox) message.NoPublishHandlerFunc {
	w := i.world
	batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
		sleep(ctx, w.scenario.callTime)
		var all []*message.Message
		for _, msg := range msgs {
			outputs, err := i.apply(ctx, msg)
			if err != nil {
				return i.blame(msgs, msg, err)
			}
			all = append(all, outputs...)
		}
		return outbox.Publish(ctx, middleware.Tx(ctx), "outputs", all...)
	})
	return func(msg *message.Message) error {
		w.observe(func(o *observations) { o.batchTransactions[middleware.Tx(msg.Context())] = true })
		if w.events[msg.UUID].ignoredBy == theWrapper {
			w.reach(ignoredAroundBatch)
			return nil
		}
		return batch(msg)
	}
}

func (i *instance) blame(msgs []*message.Message, failed *message.Message, err error) error {
	if i.world.scenario.service.blamesRightly {
		return middleware.FailMessage(failed, err)
	}
	choices := []error{err, err, middleware.FailMessage(failed, err), middleware.FailMessage(msgs[0], err)}
	return choices[int(i.world.dice.roll(decision{i.name, "blame", failed.UUID})*float64(len(choices)))]
}

// apply writes the effect first and fails afterwards, so that a missing rollback shows.
func (i *instance) apply(ctx context.Context, msg *message.Message) ([]*message.Message, error) {
	w := i.world
	c := w.recordCall(middleware.Tx(ctx), msg)
	w.history.add(i.name, "handles", c.String())
	defer w.update([]int{c.id}, func(c *call) { c.took = w.now() - c.at })
	if _, err := c.tx.ExecContext(ctx, insertEffect, c.id); err != nil {
		return nil, err
	}
	middleware.AfterCommit(ctx, func() { i.afterCommit(c) })
	if err := i.work(ctx, c); err != nil {
		return nil, err
	}

	outputs, err := i.remind(ctx, c)
	if err != nil {
		return nil, err
	}
	for _, entity := range w.scenario.service.outputEntities(c.event) {
		out := message.NewMessage(c.String()+">"+entity, []byte(strconv.Itoa(c.id)))
		out.Metadata.Set("entity", entity)
		out.Metadata.Set(ordering.PartitionKeyMetadata, entity)
		outputs = append(outputs, out)
	}
	return outputs, nil
}

// work is the part of a call that may be slow or fail.
func (i *instance) work(ctx context.Context, c call) error {
	w, e := i.world, c.event
	planned := e.takes
	if c.attempt > 1 {
		planned = max(planned, e.retriesTake)
	}
	if planned > 0 && !w.isCalm() {
		i.record(slowCall, e.id)
		if i.wait(ctx, c.tx, planned); ctx.Err() != nil {
			return ctx.Err()
		}
	}

	service, rate := w.scenario.service, w.scenario.rates.handler
	hangRate := rate / 100 // A hang is expensive, unless a short timeout ends it.
	if service.timeout > 0 || service.deadline > 0 {
		hangRate = rate / 4
	}
	switch {
	case c.at < e.failsUntil:
		w.reach(plannedFailure)
		return e.failure
	case i.suffers(handlerError, e.id, rate):
		return errHandler
	case i.suffers(handlerPanic, e.id, rate/4):
		panic("handler bug")
	case i.suffers(slowCall, e.id, rate):
		i.wait(ctx, c.tx, slowHandler)
	case i.suffers(hungCall, e.id, hangRate/2):
		i.wait(ctx, c.tx, 2*service.handlerTimeout())
		return errors.Join(errHandler, ctx.Err())
	case e.givesUp && c.attempt == 1 && !w.isCalm(), i.suffers(swallowedTimeout, e.id, hangRate):
		w.reach(swallowedTimeout)
		i.wait(ctx, c.tx, 2*service.handlerTimeout())
		w.update([]int{c.id}, func(c *call) { c.gaveUp = ctx.Err() != nil })
	}
	return nil
}

// afterCommit is a call's AfterCommit function. It may be slow or panic.
func (i *instance) afterCommit(c call) {
	w := i.world
	w.update([]int{c.id}, func(c *call) {
		c.callbacks++
		if !c.committed {
			w.t.Errorf("%v: that of %v ran without a commit", errCallback, c)
		}
	})
	switch rate := w.scenario.rates.handler; {
	case c.event.closesRouter:
		i.record(shutdown, "after "+c.event.id)
		i.shutDown()
	case i.suffers(slowCallback, c.event.id, rate/2):
		time.Sleep(slowHandler)
	case i.suffers(callbackPanic, c.event.id, rate/4):
		panic("callback bug")
	}
}

func (s service) outputEntities(e *event) []string {
	if s.sharedOutput {
		return []string{e.entity, sharedEntity}
	}
	return []string{e.entity}
}
