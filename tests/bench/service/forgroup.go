package main

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

func (s *service) configureForGroups(config *broker.Config) {
	config.Group = workload.OwnerGroup
	config.MessageType = func(msg *message.Message) string {
		name := msg.Metadata.Get(workload.TypeField)
		if s.config.OnlySales && name != workload.SaleType {
			s.countDone() // No middleware sees this message.
		}
		return name
	}
}

func (s *service) forGroup(subscriber *broker.Subscriber, group string) *broker.Subscriber {
	if s.config.OnlySales {
		return must(subscriber.ForGroup(group, workload.SaleType))
	}
	return must(subscriber.ForGroup(group))
}
