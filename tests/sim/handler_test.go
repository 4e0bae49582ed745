package sim_test

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const (
	sharedEntity = "shared"
	slowHandler  = 120 * time.Millisecond // longer than a group may take
)

var errHandler = errors.New("unknown product")

// call is one run of the handler for an event. Effects and outputs carry its id, which tells those of a committed call
// from those of one that was rolled back.
type call struct {
	id    int
	event *event
	at    time.Duration
}

func (c call) String() string { return c.event.id + "#" + strconv.Itoa(c.id) }

func (i *instance) handle(msg *message.Message) ([]*message.Message, error) {
	return i.apply(msg.Context(), msg)
}

// apply writes the effect first and fails afterwards, so that a missing rollback shows.
func (i *instance) apply(ctx context.Context, msg *message.Message) ([]*message.Message, error) {
	w := i.world
	c := w.recordCall(msg)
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
