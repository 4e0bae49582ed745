package main

import (
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

// rabbitMQ has a classic queue for each topic that it watches, with the topic's name.
type rabbitMQ struct {
	channel *amqp091.Channel
	taken   map[string]map[event]int // by the suffix of the topic
}

func connectRabbitMQ() *rabbitMQ {
	r := &rabbitMQ{channel: must(must(amqp091.Dial(job.BrokerURL)).Channel()), taken: map[string]map[event]int{}}
	config := amqpConfig(amqp.GenerateQueueNameTopicNameWithSuffix(scenario.Group))
	for _, suffix := range append(sideTopics(), scenario.Rejected) {
		name := job.Topic + suffix
		check(r.channel.ExchangeDeclare(name, amqp091.ExchangeFanout, true, config.Exchange.AutoDeleted, false, false, nil))
		must(r.channel.QueueDeclare(name, true, false, false, false, nil))
		check(r.channel.QueueBind(name, "", name, false, nil))
		r.taken[suffix] = map[event]int{}
	}

	config.Queue.Arguments = amqp091.Table{"x-dead-letter-exchange": job.Topic + scenario.Rejected}
	if job.Broker.IsQuorum() {
		config.Queue.Arguments["x-queue-type"], config.Queue.Arguments["x-delivery-limit"] = "quorum", deliveries-1
		config.Marshaler = amqpshard.Marshaler{} // The default one cannot read what such a queue redelivers.
	} else {
		config.Consume.NoRequeueOnNack = true
	}
	switch job.Broker {
	case scenario.OpenShards:
		openByURL(scenario.Group)
	case scenario.Quorum, scenario.Classic:
		publisher = must(amqpshard.NewWatermillPublisher(config, entity, logger))
		subscriber = must(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, logger))
	default:
		publisher, subscriber = r.watermillPublisher(), must(amqp.NewSubscriber(config, logger))
	}
	return r
}

func amqpConfig(queueName amqp.QueueNameGenerator) amqp.Config {
	config := amqp.NewDurablePubSubConfig(job.BrokerURL, queueName)
	config.Publish.ConfirmDelivery = true
	config.Exchange.AutoDeleted = job.Broker == scenario.OpenShards
	return config
}

func (r *rabbitMQ) watermillPublisher() message.Publisher {
	return must(amqp.NewPublisher(amqpConfig(nil), logger))
}

func (r *rabbitMQ) requeuerSubscriber() message.Subscriber {
	return must(amqp.NewSubscriber(amqpConfig(amqp.GenerateQueueNameTopicName), logger))
}

func (r *rabbitMQ) length(suffix string) int {
	return must(r.channel.QueueDeclarePassive(job.Topic+suffix, true, false, false, false, nil)).Messages
}

func (r *rabbitMQ) take(suffix string) amqp091.Delivery {
	delivery, _, err := r.channel.Get(job.Topic+suffix, true)
	check(err)
	return delivery
}

func (r *rabbitMQ) arrivals(suffix string) map[event]int {
	if r.taken[suffix] != nil {
		for range r.length(suffix) {
			r.taken[suffix][eventOf(r.take(suffix).Body)]++
		}
	}
	return r.taken[suffix]
}

func (r *rabbitMQ) hasEarlier() bool { return r.length(scenario.Earlier) > 0 }

func (r *rabbitMQ) earlierQueue() *broker.PoisonQueue {
	name := job.Topic + scenario.Earlier
	return must(broker.NewPoisonQueue(job.BrokerURL, broker.Config{Key: entity}, name, broker.PoisonOptions{Queue: name, Publisher: publisher}))
}

func (r *rabbitMQ) moveBack() {
	d := r.take(scenario.Earlier)
	check(r.channel.PublishWithContext(ctx, job.Topic, d.RoutingKey, false, false, amqp091.Publishing{
		Headers: d.Headers, Body: d.Body, DeliveryMode: d.DeliveryMode, MessageId: d.MessageId, Timestamp: d.Timestamp,
	}))
}

func (r *rabbitMQ) unbindPoisonQueue() error {
	return r.channel.QueueUnbind(job.Topic+scenario.Poison, "", job.Topic+scenario.Poison, nil)
}
