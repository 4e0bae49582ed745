package main

import (
	"slices"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

// kafkaServer has topics with one partition each.
type kafkaServer struct {
	brokers []string
	client  sarama.Client
	read    map[string][]*sarama.ConsumerMessage // by the suffix of the topic
}

// A poison topic must have a retention of its own.
var onePartition = &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1, ConfigEntries: map[string]*string{"retention.ms": new("-1")}}

func connectKafka() *kafkaServer {
	k := &kafkaServer{
		brokers: strings.Split(strings.TrimPrefix(job.BrokerURL, "kafka://"), ","),
		read:    map[string][]*sarama.ConsumerMessage{},
	}
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Metadata.Retry.Backoff = 50 * time.Millisecond
	config.Consumer.MaxWaitTime = 100 * time.Millisecond
	k.client = must(sarama.NewClient(k.brokers, config))
	admin := must(sarama.NewClusterAdminFromClient(k.client))
	for _, suffix := range append(sideTopics(), "") {
		check(admin.CreateTopic(job.Topic+suffix, onePartition, false))
		mustAwait("the topic's leader", func() bool {
			_, err := k.client.GetOffset(job.Topic+suffix, 0, sarama.OffsetNewest)
			return err == nil
		})
	}

	switch job.Broker {
	case scenario.OpenKafka:
		openByURL(job.Topic)
	case scenario.Kafka:
		publisher = must(kafkashard.NewWatermillPublisher(kafkashard.PublisherConfig(k.brokers), entity, logger))
		subscriber = must(kafkashard.NewWatermillSubscriber(
			kafkashard.SubscriberConfig(k.brokers, job.Topic), kafkashard.WatermillOptions{}, logger))
	default:
		publisher, subscriber = k.watermillPublisher(), k.watermillSubscriber(job.Topic)
	}
	return k
}

func (k *kafkaServer) watermillPublisher() message.Publisher {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Producer.RequiredAcks = sarama.WaitForAll
	return must(kafka.NewPublisher(kafka.PublisherConfig{Brokers: k.brokers, OverwriteSaramaConfig: config}, logger))
}

func (k *kafkaServer) watermillSubscriber(group string) *kafka.Subscriber {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	return must(kafka.NewSubscriber(kafka.SubscriberConfig{
		Brokers: k.brokers, ConsumerGroup: group, OverwriteSaramaConfig: config, InitializeTopicDetails: onePartition,
	}, logger))
}

func (k *kafkaServer) requeuerSubscriber() message.Subscriber {
	return k.watermillSubscriber(job.Topic + scenario.Earlier)
}

// records returns all records of the topic with the suffix.
func (k *kafkaServer) records(suffix string) []*sarama.ConsumerMessage {
	if !slices.Contains(sideTopics(), suffix) {
		return nil
	}
	start, end := int64(len(k.read[suffix])), must(k.client.GetOffset(job.Topic+suffix, 0, sarama.OffsetNewest))
	if start < end {
		partition := must(must(sarama.NewConsumerFromClient(k.client)).ConsumePartition(job.Topic+suffix, 0, start))
		for range end - start {
			k.read[suffix] = append(k.read[suffix], <-partition.Messages())
		}
		check(partition.Close())
	}
	return k.read[suffix]
}

func (k *kafkaServer) arrivals(suffix string) map[event]int {
	counts := map[event]int{}
	for _, record := range k.records(suffix) {
		counts[eventOf(record.Value)]++
	}
	return counts
}

func (k *kafkaServer) hasEarlier() bool { return len(k.records(scenario.Earlier)) > 0 }

func (k *kafkaServer) earlierQueue() *broker.PoisonQueue {
	config, options := broker.Config{Group: job.Topic, Key: entity}, broker.PoisonOptions{Publisher: publisher}
	return must(broker.NewPoisonQueue(job.BrokerURL, config, job.Topic+scenario.Earlier, options))
}

func (k *kafkaServer) moveBack() {
	record := k.records(scenario.Earlier)[0]
	copied := &sarama.ProducerMessage{Topic: job.Topic, Key: sarama.ByteEncoder(record.Key), Value: sarama.ByteEncoder(record.Value)}
	for _, header := range record.Headers {
		copied.Headers = append(copied.Headers, *header)
	}
	_, _, err := must(sarama.NewSyncProducerFromClient(k.client)).SendMessage(copied)
	check(err)
}
