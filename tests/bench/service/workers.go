package main

import (
	"context"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/twmb/franz-go/pkg/kgo"
)

// runWorkers is a hand-written consumer that runs entities in parallel, directly on franz-go. It finishes each poll
// before it marks the offsets or allows a rebalance. A failure ends the process, so Kafka delivers that poll again.
func (s *service) runWorkers(ctx context.Context) {
	s.seedVersions(ctx)
	client := must(kgo.NewClient(
		kgo.SeedBrokers(s.config.Topic.Kafka...), kgo.ConsumeTopics(s.config.Topic.Name), kgo.ConsumerGroup(s.config.Group),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.BlockRebalanceOnPoll(),
		kgo.AutoCommitMarks(), kgo.AutoCommitInterval(time.Second),
		kgo.FetchMaxWait(100*time.Millisecond), // Partitions that miss the first fetch must not wait behind a long poll.
	))
	apply := s.applyByHand
	if s.config.GORMWrites > 0 {
		apply = s.gormWorker()
	}
	handled := ratePrinter(s.config.Replayed)
	for {
		fetches := client.PollFetches(ctx)
		check(fetches.Err())
		records := fetches.Records()
		runByKey(records, s.config.Concurrency, func(record *kgo.Record) {
			check(apply(ctx, eventOf(record)))
			handled()
		})
		client.MarkCommitRecords(records...)
		client.AllowRebalance()
	}
}

// runByKey handles each key's records in order. A free worker takes the next key, because hashing keys to workers would
// leave some workers idle towards the end.
func runByKey(records []*kgo.Record, workers int, handle func(*kgo.Record)) {
	byKey := make(map[string][]*kgo.Record, len(records))
	for _, record := range records {
		byKey[string(record.Key)] = append(byKey[string(record.Key)], record)
	}
	queue := make(chan []*kgo.Record, len(byKey))
	for _, ofKey := range byKey {
		queue <- ofKey
	}
	close(queue)

	var running sync.WaitGroup
	for range workers {
		running.Go(func() {
			for ofKey := range queue {
				for _, record := range ofKey {
					handle(record)
				}
			}
		})
	}
	running.Wait()
}

func eventOf(record *kgo.Record) event {
	e := event{entity: string(record.Key), payload: record.Value}
	for _, header := range record.Headers {
		switch header.Key {
		case kafka.UUIDHeaderKey:
			e.id = string(header.Value)
		case "version":
			e.version = string(header.Value)
		}
	}
	return e
}
