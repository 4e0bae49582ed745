package main

import (
	"cmp"
	"context"
	"encoding/json"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// healthyRate consumes a [workload.Load], and returns the healthy events a second. The service counts them itself,
// because some loads are over too soon to be timed by polling the database.
func (s *service) healthyRate(ctx context.Context) float64 {
	c, router := s.config, s.newRouter()
	key, quiet := deduplicator.FromMetadata("event_id"), middleware.Logger(watermill.NopLogger{})
	publisher, subscriber := s.openBroker()
	if c.Mode == workload.LoadOnPlugin {
		router.AddPlugin(middleware.Deduplicate(s.store, key, quiet,
			middleware.KeepOrder(entityOf), middleware.Concurrency(c.Concurrency)))
	} else {
		router.AddMiddleware(
			must(middleware.NewFailureHandling(s.store, publisher, subscriber, c.Topic.Poison(), quiet)),
			watermillmw.Timeout(30*time.Second),
			s.partitioning(),
			must(middleware.NewDeduplication(s.store, key, quiet)),
		)
	}

	var healthy atomic.Int64
	started, enough := make(chan struct{}), make(chan struct{})
	start := sync.OnceFunc(func() { close(started) })
	router.AddConsumerHandler("stock", c.Topic.Name, subscriber, func(msg *message.Message) error {
		defer start()
		err := s.recordEffect(msg)
		if err == nil && healthy.Add(1) == int64(c.Size) {
			close(enough)
		}
		return err
	})
	go func() { check(router.Run(ctx)) }()

	<-started
	began := time.Now()
	select {
	case <-enough:
	case <-time.After(c.Limit):
	}
	return float64(healthy.Load()) / time.Since(began).Seconds()
}

func (s *service) recordEffect(msg *message.Message) error {
	time.Sleep(s.config.Wait)
	if msg.Metadata["bad"] != "" {
		return cmp.Or(json.Unmarshal(msg.Payload, new(struct{ Quantity int })), errUnknownProduct)
	}
	_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
		"INSERT INTO effects (entity, number) VALUES ($1, $2)", msg.Metadata["entity"], msg.Metadata["event_id"])
	return err
}
