package sim_test

import (
	"context"
	"errors"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
)

var errMiddleware = errors.New("schema registry is busy")

// decorator is what a subscriber decorator does to a message's context.
type decorator string

const (
	noDecorator     decorator = ""
	derivesContext  decorator = "derives"
	replacesContext decorator = "replaces"
)

// ignorer is the part of the service that drops an event, whatever the state.
type ignorer int

const (
	nobody ignorer = iota
	theFilter
	theWrapper // around a Batch handler
)

type traceKey struct{}

func (i *instance) addMiddlewares(router *message.Router) {
	service := i.world.scenario.service
	if service.decorator != noDecorator {
		router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(i.trace))
	}
	if service.deadline > 0 {
		router.AddMiddleware(watermillmw.Timeout(service.deadline))
	}
	router.AddMiddleware(i.decode)
	if service.filters {
		router.AddMiddleware(i.filter)
	}
	if service.remembers {
		router.AddMiddleware(i.remember())
	}
}

// trace is a subscriber decorator that puts a value into the context.
func (i *instance) trace(msg *message.Message) {
	parent := msg.Context()
	if i.world.scenario.service.decorator == replacesContext {
		i.world.reach(replacedContext)
		parent = context.Background()
	}
	msg.SetContext(context.WithValue(parent, traceKey{}, msg.UUID))
}

// decode is a Router middleware that makes the entity readable. It can fail before and after the handler.
func (i *instance) decode(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		w := i.world
		e, rate := w.events[msg.UUID], w.scenario.rates.middleware
		if !w.isCalm() {
			w.observe(func(o *observations) { o.passes++ })
		}
		if e.kills && !w.isCalm() && !i.dead.Load() {
			i.record(killer, e.id)
			i.crash()
		}
		if i.suffers(slowMiddleware, e.id, rate) {
			sleep(msg.Context(), w.dice.upTo(slowHandler, decision{i.name, "decoding", e.id}))
		}
		if i.suffers(errorBeforeHandler, e.id, rate) {
			return nil, errMiddleware
		}
		msg.Metadata.Set("entity", e.entity)
		outputs, err := next(msg)
		if i.suffers(errorAfterHandler, e.id, rate/2) {
			return nil, errMiddleware
		}
		return outputs, err
	}
}

// filter is a Router middleware that reads committed state: it drops the later events of an entity that it does not
// know, as a service drops the payments for another shop's orders.
func (i *instance) filter(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		w := i.world
		e, unknown := w.events[msg.UUID], false
		w.observe(func(o *observations) {
			unknown = e.number > 1 && !o.known[e.entity]
			o.filtered[e] = o.filtered[e] || unknown
		})
		if !unknown && e.ignoredBy != theFilter {
			return next(msg)
		}
		w.history.add(i.name, "filters", e.id)
		return nil, nil
	}
}

// remember returns a Router middleware that takes an event's second pass for a duplicate, as Watermill's Deduplicator does.
func (i *instance) remember() message.HandlerMiddleware {
	var seen sync.Map
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if _, again := seen.LoadOrStore(msg.UUID, true); again && !i.world.isCalm() {
				i.record(rememberedEvent, msg.UUID)
				return nil, nil
			}
			return next(msg)
		}
	}
}
