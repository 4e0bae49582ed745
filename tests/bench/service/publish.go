//go:build !nofailurehandling

package main

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// publishRate returns the confirmed messages a second, with one message in each call of Publish.
func (s *service) publishRate() float64 {
	if s.publisher == nil {
		s.publisher, _ = s.openBroker()
	}
	var published atomic.Int64
	var producers sync.WaitGroup
	payload, began := s.config.Payload(), time.Now()
	for range s.config.Concurrency {
		producers.Go(func() {
			for isOver := false; !isOver; isOver = time.Since(began) >= s.config.Limit {
				sale := workload.Sale{Entity: 1 + rand.Int64N(workload.Entities), Version: 1}
				msg := sale.Message()
				if len(payload) > 0 {
					msg.Payload = payload
				}
				check(s.publisher.Publish(s.config.Topic.Name, msg))
				published.Add(1)
			}
		})
	}
	producers.Wait()
	return float64(published.Load()) / time.Since(began).Seconds()
}
