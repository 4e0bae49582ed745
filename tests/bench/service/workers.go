package main

import (
	"context"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/rabbitmq/amqp091-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

// prefetch is the library's default, which the hand-written consumers of RabbitMQ use too.
const prefetch = 100

// runWorkers is a hand-written consumer that runs entities in parallel, directly on the broker's client. A failure ends
// the process, so the broker delivers the unfinished events again.
func (s *service) runWorkers(ctx context.Context) {
	s.seedVersions(ctx)
	apply := s.applyByHand
	if s.config.GORMWrites > 0 {
		apply = s.gormWorker()
	}
	done := s.countDone
	if s.config.Output {
		done = s.startRelayByHand(ctx)
	}
	handle := func(e event) {
		check(apply(ctx, e))
		if s.config.PrintLatency {
			printMillisecondsSince(e.sent)
		}
		done()
	}
	if s.config.Topic.AMQP != "" {
		s.workOnRabbitMQ(handle)
	} else {
		s.workOnKafka(ctx, handle)
	}
}

// workOnKafka finishes each poll before it marks the offsets or allows a rebalance.
func (s *service) workOnKafka(ctx context.Context, handle func(event)) {
	client := must(kgo.NewClient(
		kgo.SeedBrokers(s.config.Topic.Kafka...), kgo.ConsumeTopics(s.config.Topic.Name), kgo.ConsumerGroup(s.config.Group),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.BlockRebalanceOnPoll(),
		kgo.AutoCommitMarks(), kgo.AutoCommitInterval(time.Second),
		kgo.FetchMaxWait(100*time.Millisecond), // Partitions that miss the first fetch must not wait behind a long poll.
	))
	for {
		fetches := client.PollFetches(ctx)
		check(fetches.Err())
		records := fetches.Records()
		runByKey(records, s.config.Concurrency, func(record *kgo.Record) { handle(eventOf(record)) })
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
		case "sent":
			e.sent = string(header.Value)
		case "version":
			e.version = string(header.Value)
		}
	}
	return e
}

// workOnRabbitMQ reads each queue on its own channel, and acks each event after its commit.
func (s *service) workOnRabbitMQ(handle func(event)) {
	topic := s.config.Topic
	connection := must(amqp091.Dial(topic.AMQP))
	queue := &keyedQueue{ready: make(chan job, topic.Shards*prefetch), waiting: map[string][]job{}}
	var running sync.WaitGroup
	for shard := range topic.Shards {
		channel := must(connection.Channel())
		check(channel.Qos(prefetch, 0, false))
		deliveries := must(channel.Consume(topic.Queue(shard), "", false, false, false, false, nil))
		running.Go(func() {
			for delivery := range deliveries {
				queue.add(job{eventOfDelivery(&delivery), channel, delivery.DeliveryTag})
			}
		})
	}
	for range s.config.Concurrency {
		running.Go(func() {
			for j := range queue.ready {
				handle(j.event)
				queue.finish(j.entity)
				check(j.channel.Ack(j.tag, false))
			}
		})
	}
	running.Wait()
}

type job struct {
	event
	channel *amqp091.Channel
	tag     uint64
}

// keyedQueue gives any free worker the next job whose entity is not busy.
type keyedQueue struct {
	ready chan job // It has room for all unacknowledged jobs, so sending never blocks.

	mu      sync.Mutex
	waiting map[string][]job // It has an entry for each busy entity.
}

func (q *keyedQueue) add(j job) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if earlier, isBusy := q.waiting[j.entity]; isBusy {
		q.waiting[j.entity] = append(earlier, j)
		return
	}
	q.waiting[j.entity] = nil
	q.ready <- j
}

func (q *keyedQueue) finish(entity string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	later := q.waiting[entity]
	if len(later) == 0 {
		delete(q.waiting, entity)
		return
	}
	q.waiting[entity] = later[1:]
	q.ready <- later[0]
}

func eventOfDelivery(delivery *amqp091.Delivery) event {
	header := func(name string) string {
		value, _ := delivery.Headers[name].(string)
		return value
	}
	return event{
		id: header(amqp.DefaultMessageUUIDHeaderKey), entity: header("entity"), version: header("version"),
		payload: delivery.Body, sent: header("sent"),
	}
}
