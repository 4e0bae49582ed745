package main

import (
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/components/requeuer"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

type initializingSubscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// brokerServer is the broker as other programs see it.
type brokerServer interface {
	// arrivals counts the events that have reached the topic with the suffix.
	arrivals(suffix string) map[event]int
	watermillPublisher() message.Publisher

	// These are about the topic scenario.Earlier.
	hasEarlier() bool
	earlierQueue() *broker.PoisonQueue
	requeuerSubscriber() message.Subscriber
	moveBack()
}

var server brokerServer

// connect creates the topics, and the service's publisher and subscriber.
func connect() brokerServer {
	if job.Broker.IsKafka() {
		return connectKafka()
	}
	return connectRabbitMQ()
}

// sideTopics returns the suffixes of the topics that the case needs on either broker.
func sideTopics() []string {
	suffixes := []string{scenario.Poison}
	if job.Handler == scenario.Copies {
		suffixes = append(suffixes, scenario.Outputs)
	}
	if job.Message.IsRequeued() {
		suffixes = append(suffixes, scenario.Earlier)
	}
	return suffixes
}

func openByURL(group string) {
	p, s, err := broker.Open(job.BrokerURL, broker.Config{Group: group, Shards: 1, Key: entity}, logger)
	check(err)
	publisher, subscriber = p, s
}

// toPoison is the event whose next delivery goes to the topic scenario.Earlier.
var toPoison atomic.Int64

// poisonOnRequest stands for an earlier deployment of the service, whose handler has failed.
func poisonOnRequest(next message.HandlerFunc) message.HandlerFunc {
	fail := func(*message.Message) ([]*message.Message, error) { return nil, errFault }
	return func(msg *message.Message) ([]*message.Message, error) {
		if toPoison.CompareAndSwap(int64(eventOf(msg.Payload)), 0) {
			return must(watermillmw.PoisonQueue(publisher, job.Topic+scenario.Earlier))(fail)(msg)
		}
		return next(msg)
	}
}

// requeue returns when the earlier dead letter is back on its topic.
func requeue() {
	switch job.Message {
	case scenario.ByRepair:
		if must(server.earlierQueue().Requeue(ctx, nil, broker.RepairOptions{AllGroups: true})) != 1 {
			abort("the repair has not requeued exactly one message")
		}
	case scenario.ByRequeuer:
		runRequeuer()
	case scenario.MovedBack:
		server.moveBack()
	}
}

func runRequeuer() {
	taken := make(chan *message.Message)
	r := must(requeuer.NewRequeuer(requeuer.Config{
		Subscriber: server.requeuerSubscriber(), SubscribeTopic: job.Topic + scenario.Earlier, Publisher: publisher,
		GeneratePublishTopic: func(p requeuer.GeneratePublishTopicParams) (string, error) {
			taken <- p.Message
			return p.Message.Metadata.Get(watermillmw.PoisonedTopicKey), nil
		},
	}, logger))
	go func() { check(r.Run(ctx)) }()
	select {
	case <-(<-taken).Acked():
	case <-taken:
		abort("the Requeuer could not publish")
	}
}
