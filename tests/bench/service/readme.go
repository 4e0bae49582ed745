//go:build !nofailurehandling

package main

import (
	"context"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// runReadme runs the README's four middlewares.
func (s *service) runReadme(ctx context.Context) {
	s.seedVersions(ctx)
	publisher, subscriber := s.openBroker()
	router, version := s.newRouter(), ordering.VersionFromMetadata("version")
	var metrics, rejectStale middleware.Option // A nil option is ignored.
	if s.config.Telemetry {
		metrics = telemetry.Report(metric.NewMeterProvider(metric.WithReader(must(prometheus.New()))), nil)
	}
	if s.config.RejectStale {
		rejectStale = middleware.RejectStale(entityOf, version)
	}
	router.AddMiddleware(
		must(middleware.NewFailureHandling(s.store, publisher, subscriber, s.config.Topic.Poison(), metrics)),
		s.partitioning(),
		must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), metrics, rejectStale)),
	)
	handler := router.AddConsumerHandler("stock", s.config.Topic.Name, subscriber, s.readmeHandler())
	if s.config.StaleOnRouter {
		router.AddMiddleware(must(middleware.NewStaleRejection(s.store, entityOf, version, middleware.Handlers("stock"))))
	} else if !s.config.RejectStale {
		handler.AddMiddleware(must(middleware.NewStaleRejection(s.store, entityOf, version)))
	}
	check(router.Run(ctx))
}

func (s *service) readmeHandler() message.NoPublishHandlerFunc {
	switch {
	case s.config.GORMWrites > 0:
		return s.gormHandler()
	case s.config.JoinDB && s.config.Step:
		db := joinDB(s.db)
		return func(msg *message.Message) error { return s.sellInTransaction(msg.Context(), db, msg.Payload) }
	case s.config.JoinDB:
		db := joinDB(s.db)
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
	topic := s.config.Topic
	url, group := topic.AMQP, workload.AMQPGroup
	if url == "" {
		url, group = "kafka://"+strings.Join(topic.Kafka, ","), s.config.Group
	}
	publisher, subscriber, err := broker.Open(url, broker.Config{Group: group, Shards: topic.Shards, Key: entityOf}, nil)
	check(err)
	return publisher, subscriber
}
