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
	errHandler          = errors.New("unknown product")
	errPermanent        = errors.New("invalid quantity")
	errMiddleware       = errors.New("schema registry is busy")
	errNetwork    error = &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
	errData             = json.Unmarshal([]byte("{"), &struct{}{})
)

// call is one run of the handler for an event. Effects and outputs carry its id, which tells those of a committed call
// from those of one that was rolled back.
type call struct {
	id      int
	event   *event
	at      time.Duration
	attempt int
	tx      *sql.Tx
}

func (c call) String() string { return c.event.id + "#" + strconv.Itoa(c.id) }

func (i *instance) handle(msg *message.Message) ([]*message.Message, error) {
	return i.apply(msg.Context(), msg)
}

// batchHandler may name the message that failed, the wrong one, or none.
func (i *instance) batchHandler(outbox *deduplicator.Outbox) message.NoPublishHandlerFunc {
	return middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
		var all []*message.Message
		for _, msg := range msgs {
			outputs, err := i.apply(ctx, msg)
			if err != nil {
				choices := []error{err, err, middleware.FailMessage(msg, err), middleware.FailMessage(msgs[0], err)}
				return choices[int(i.world.dice.roll(decision{i.name, "blame", msg.UUID})*float64(len(choices)))]
			}
			all = append(all, outputs...)
		}
		return outbox.Publish(ctx, middleware.Tx(ctx), "outputs", all...)
	})
}

// decode is a Router middleware that makes the entity readable. It can fail before and after the handler.
func (i *instance) decode(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		rate := i.world.scenario.rates.middleware
		if i.suffers("slow middleware before", msg.UUID, rate) {
			sleep(msg.Context(), i.world.dice.upTo(slowHandler, decision{i.name, "decoding", msg.UUID}))
		}
		if i.suffers("middleware error before", msg.UUID, rate) {
			return nil, errMiddleware
		}
		msg.Metadata.Set("entity", i.world.events[msg.UUID].entity)
		outputs, err := next(msg)
		if i.suffers("middleware error after", msg.UUID, rate/2) {
			return nil, errMiddleware
		}
		return outputs, err
	}
}

// apply writes the effect first and fails afterwards, so that a missing rollback shows.
func (i *instance) apply(ctx context.Context, msg *message.Message) ([]*message.Message, error) {
	w := i.world
	c := w.recordCall(middleware.Tx(ctx), msg)
	w.history.add(i.name, "handles", c.String())
	if _, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO effects (call) VALUES (?)", c.id); err != nil {
		return nil, err
	}
	rate := w.scenario.rates.handler
	switch {
	case c.at < c.event.failsUntil:
		return nil, c.event.failure
	case i.suffers("error in", c.event.id, rate):
		return nil, errHandler
	case i.suffers("panic in", c.event.id, rate/4):
		panic("handler bug")
	case i.suffers("slowness in", c.event.id, rate):
		sleep(ctx, slowHandler)
	case i.suffers("hang in", c.event.id, rate/100):
		sleep(ctx, 2*handlerTimeout)
		return nil, errors.Join(errHandler, ctx.Err())
	}

	var outputs []*message.Message
	for _, entity := range w.scenario.service.outputEntities(c.event) {
		out := message.NewMessage(c.String()+">"+entity, []byte(strconv.Itoa(c.id)))
		out.Metadata.Set("entity", entity)
		out.Metadata.Set(ordering.PartitionKeyMetadata, entity)
		outputs = append(outputs, out)
	}
	return outputs, nil
}

func (s service) outputEntities(e *event) []string {
	if s.sharedOutput {
		return []string{e.entity, sharedEntity}
	}
	return []string{e.entity}
}
