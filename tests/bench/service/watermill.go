package main

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// watermillSubscriber reads with the config that a plain run has, and default options.
func (s *service) watermillSubscriber() message.Subscriber {
	topic := s.config.Topic
	if topic.AMQP != "" {
		return must(amqpshard.NewWatermillSubscriber(topic.QueueConfig(), amqpshard.WatermillOptions{}, nil))
	}
	config := kafkashard.SubscriberConfig(topic.Kafka, s.config.Group)
	return must(kafkashard.NewWatermillSubscriber(config, kafkashard.WatermillOptions{}, nil))
}
