package main

import (
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// runReadme runs the README's middlewares.
func (s *service) runReadme(ctx context.Context) {
	s.seedVersions(ctx)
	var onPGXPool message.NoPublishHandlerFunc
	if s.config.PGXPool {
		onPGXPool = s.moveToPGXPool(ctx)
	}
	publisher, subscriber := s.openBroker()
	router, version := s.newRouter(), ordering.VersionFromMetadata("version")
	var metrics observerOption // A nil option is ignored.
	var outputs deduplicationOption
	if s.config.Telemetry {
		metrics = telemetry.Report(metric.NewMeterProvider(metric.WithReader(must(prometheus.New()))), nil)
	}
	if s.config.Output {
		outbox := deduplicator.NewOutbox(s.store, counting{s})
		router.AddPlugin(outbox.Plugin)
		outputs = middleware.Outbox(outbox)
	}
	router.AddMiddleware(must(middleware.NewFailureHandling(s.store, publisher, subscriber, s.config.Topic.Poison(), metrics)))
	router.AddMiddleware(watermillmw.Timeout(30 * time.Second))
	if s.config.OnlySales && s.config.ForGroup == 0 {
		router.AddMiddleware(onlyOwnEvents(map[string]string{"stock": workload.SaleType}))
	}
	router.AddMiddleware(s.partitioning())
	router.AddMiddleware(must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), metrics, outputs)))
	for i := range max(1, s.config.ForGroup) {
		name, own := workload.Numbered("stock", i), subscriber
		if s.config.ForGroup > 0 {
			own = s.forGroup(subscriber, workload.Numbered(s.group(), i))
		}
		handle := onPGXPool
		if handle == nil {
			handle = s.readmeHandler()
		}
		var handler *message.Handler
		if s.config.Output {
			handler = router.AddHandler(name, s.config.Topic.Name, own, outputTopic, counting{s}, withOutput(handle))
		} else {
			handler = router.AddConsumerHandler(name, s.config.Topic.Name, own, handle)
		}
		handler.AddMiddleware(must(middleware.NewStaleRejection(s.store, entityOf, version)))
	}
	check(router.Run(ctx))
}

// onlyOwnEvents filters in a middleware, where ForGroup filters in the subscriber. It takes each handler's type.
func onlyOwnEvents(eventTypes map[string]string) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			own, isCQRS := eventTypes[message.HandlerNameFromCtx(msg.Context())]
			if isCQRS && msg.Metadata.Get(workload.TypeField) != own {
				return nil, nil
			}
			return next(msg)
		}
	}
}

func (s *service) readmeHandler() message.NoPublishHandlerFunc {
	switch {
	case s.config.Ledger != "":
		return s.ledgerHandler()
	case s.config.GORMWrites > 0:
		return s.gormHandler()
	case s.config.JoinDB && s.config.Step:
		db := middleware.JoinDB(s.db)
		return func(msg *message.Message) error { return s.sellInTransaction(msg.Context(), db, msg.Payload) }
	case s.config.JoinDB:
		db := middleware.JoinDB(s.db)
		return func(msg *message.Message) error { return s.sell(msg.Context(), db, msg.Payload) }
	default:
		return s.sellProtected
	}
}

func (s *service) partitioning() message.HandlerMiddleware {
	if s.config.Concurrency == 0 {
		return must(middleware.NewPartitioning(entityOf))
	}
	return must(middleware.NewPartitioning(entityOf, middleware.Concurrency(s.config.Concurrency)))
}

func (s *service) openBroker() (*broker.Publisher, *broker.Subscriber) {
	config := broker.Config{Group: s.group(), Shards: s.config.Topic.Shards, Key: entityOf}
	if s.config.ForGroup > 0 {
		s.configureForGroups(&config)
	}
	publisher, subscriber, err := broker.Open(s.config.Topic.URL(), config, nil)
	check(err)
	return publisher, subscriber
}

func (s *service) group() string {
	if s.config.Topic.AMQP != "" {
		return workload.AMQPGroup
	}
	return s.config.Group
}
