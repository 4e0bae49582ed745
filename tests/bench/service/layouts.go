package main

import (
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

var marshaler = cqrs.JSONMarshaler{GenerateName: cqrs.NamedStruct(cqrs.StructName)}

// numberedSale stands for any number of types.
type numberedSale struct {
	workload.Sale
	number int
}

// Name calls StructName, so that it is no cheaper than a real type's. An event group names all its types for each event.
func (e *numberedSale) Name() string { return cqrs.StructName(&e.Sale) + strconv.Itoa(e.number) }

// saleHandler is the cqrs handler of one type.
type saleHandler struct {
	service *service
	number  int
}

func (h saleHandler) HandlerName() string { return workload.Numbered("stock", h.number) }
func (h saleHandler) NewEvent() any       { return &numberedSale{number: h.number} }

func (h saleHandler) Handle(ctx context.Context, _ any) error {
	return h.service.sellProtected(cqrs.OriginalMessageFromCtx(ctx))
}

// runLayout has the middlewares of docs/guides/many-handlers.md.
func (s *service) runLayout(ctx context.Context) {
	topic := s.config.Topic
	publisher, subscriber, err := broker.Open(topic.URL(), broker.Config{
		Group: s.config.Layout.Group(topic, 0), Shards: topic.Shards, Key: entityOf,
		MessageType: func(msg *message.Message) string {
			s.countDone()
			return marshaler.NameFromMessage(msg)
		},
	}, nil)
	check(err)
	router, handled := s.newRouter(), map[string][]string{}
	router.AddMiddleware(
		must(middleware.NewFailureHandling(s.store, publisher, subscriber, topic.Poison())),
		onlyTypes(handled, nil),
		s.partitioning(),
		must(middleware.NewDeduplication(s.store, deduplicator.FromUUID())),
	)
	if s.config.Layout.Kind == workload.EventGroup {
		s.addEventGroup(router, subscriber, handled)
	} else {
		s.addSeparateHandlers(router, subscriber, handled)
	}
	check(router.Run(ctx))
}

func (s *service) addEventGroup(router *message.Router, subscriber *broker.Subscriber, handled map[string][]string) {
	layout, topic := s.config.Layout, s.config.Topic
	var handlers []cqrs.GroupEventHandler
	for i := range layout.Handlers {
		handlers = append(handlers, saleHandler{s, i})
		handled["stock"] = append(handled["stock"], layout.Type(i))
	}
	processor := must(cqrs.NewEventGroupProcessorWithConfig(router, cqrs.EventGroupProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.EventGroupProcessorGenerateSubscribeTopicParams) (string, error) {
			return topic.Name, nil
		},
		SubscriberConstructor: func(cqrs.EventGroupProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return subscriber.ForGroup(layout.Group(topic, 0))
		},
	}))
	check(processor.AddHandlersGroup("stock", handlers...))
}

func (s *service) addSeparateHandlers(router *message.Router, subscriber *broker.Subscriber, handled map[string][]string) {
	layout, topic := s.config.Layout, s.config.Topic
	for i := range layout.Handlers {
		processor := must(cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
			Marshaler: marshaler,
			GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
				return layout.Topic(topic, i), nil
			},
			SubscriberConstructor: func(p cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
				handled[p.HandlerName] = []string{p.EventName}
				if layout.Kind == workload.SkippingTypes {
					return subscriber.ForGroup(layout.Group(topic, i), p.EventName)
				}
				return subscriber.ForGroup(layout.Group(topic, i))
			},
		}))
		check(processor.AddHandlers(saleHandler{s, i}))
	}
}

// onlyTypes is a copy of the guide's middleware. tests/broker/manyhandlers keeps the two equal.
func onlyTypes(handled, ignored map[string][]string) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			handler, name := message.HandlerNameFromCtx(msg.Context()), marshaler.NameFromMessage(msg)
			switch {
			case handled[handler] == nil, slices.Contains(handled[handler], name):
				return next(msg)
			case slices.Contains(ignored[handler], name):
				return nil, nil
			}
			return nil, middleware.Permanent(fmt.Errorf("unknown type %q: add its handler or alias, and requeue", name))
		}
	}
}
