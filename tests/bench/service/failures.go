package main

import (
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// wholeSetUp returns all three middlewares with the failure handling of the mode. No message fails, so the poison topic
// is not created.
func (s *service) wholeSetUp() []message.HandlerMiddleware {
	publisher := must(kafka.NewPublisher(kafkashard.PublisherConfig(s.config.Topic.Kafka), watermill.NopLogger{}))
	poisonTopic, version := s.config.Topic.Poison(), ordering.VersionFromMetadata("version")
	timeout, partitioning := watermillmw.Timeout(30*time.Second), must(middleware.NewPartitioning(entityOf))
	deduplication := func(options ...deduplicationOption) message.HandlerMiddleware {
		return must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), options...))
	}
	rejectStale := middleware.RejectStale(entityOf, version)

	if s.config.Mode == workload.WatermillsRetry {
		poisonQueue := must(watermillmw.PoisonQueueWithFilter(publisher, poisonTopic, middleware.IsPoison))
		retry := watermillmw.Retry{
			MaxRetries: 5, InitialInterval: 100 * time.Millisecond, MaxInterval: 5 * time.Second, Multiplier: 3,
			ResetContextOnRetry: true,
			ShouldRetry:         func(p watermillmw.RetryParams) bool { return !middleware.IsPermanent(p.Err) },
		}
		return []message.HandlerMiddleware{poisonQueue, retry.Middleware, timeout, partitioning, deduplication(rejectStale)}
	}
	outer := []message.HandlerMiddleware{
		must(middleware.NewFailureHandling(s.store, publisher, nil, poisonTopic)), timeout, partitioning,
	}
	if s.config.SeparateStale {
		return append(outer, deduplication(), must(middleware.NewStaleRejection(s.store, entityOf, version)))
	}
	return append(outer, deduplication(rejectStale))
}
