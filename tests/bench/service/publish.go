package main

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

func (s *service) openPublisher() message.Publisher {
	if !s.config.WatermillClients {
		publisher, _ := s.openBroker()
		return publisher
	}
	config := s.config.Topic.QueueConfig()
	config.Publish.GenerateRoutingKey = config.Queue.GenerateName
	config.Publish.ConfirmDelivery = s.config.ConfirmDelivery
	return must(amqpshard.NewWatermillPublisher(config, entityOf, nil))
}

// publishRate returns the confirmed messages a second, with one message in each call of Publish.
func (s *service) publishRate() float64 {
	if s.publisher == nil {
		s.publisher = s.openPublisher()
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
