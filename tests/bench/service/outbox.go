package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

const refusingTopic = "refusing"

// checkedPublisher publishes to Kafka and checks the order of what Kafka has acknowledged. It refuses refusingTopic
// after 5 ms.
type checkedPublisher struct {
	message.Publisher
	published chan struct{}

	mu       sync.Mutex
	versions map[string]int
}

func (p *checkedPublisher) Publish(topic string, messages ...*message.Message) error {
	if topic == refusingTopic {
		time.Sleep(5 * time.Millisecond)
		return errors.New("not authorized for this topic")
	}
	check(p.Publisher.Publish(topic, messages...))
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, msg := range messages {
		entity, version := msg.Metadata["entity"], msg.Metadata["version"]
		p.versions[entity]++
		if version != strconv.Itoa(p.versions[entity]) {
			check(fmt.Errorf("entity %s: published version %s, want %d", entity, version, p.versions[entity]))
		}
		p.published <- struct{}{}
	}
	return nil
}

type outboxRig struct {
	config    workload.Config
	db        *sql.DB
	outbox    *deduplicator.Outbox
	published <-chan struct{}
	stream    workload.Stream
}

func (s *service) newOutboxRig() *outboxRig {
	topic := s.config.Topic
	kafka := must(kafkashard.NewPublisher(kafkashard.Config{Brokers: topic.Kafka, Shards: topic.Shards, Key: entityOf}, nil))
	check(kafka.Publish(topic.Name, workload.Sale{}.Message())) // It connects.
	publisher := &checkedPublisher{Publisher: kafka, published: make(chan struct{}, s.config.Size), versions: map[string]int{}}
	outbox := deduplicator.NewOutbox(s.store, publisher, deduplicator.OutboxLogger(watermill.NopLogger{}))
	return &outboxRig{config: s.config, db: s.db, outbox: outbox, published: publisher.published}
}

func (r *outboxRig) start(ctx context.Context) {
	go func() { check(r.outbox.Run(ctx)) }()
}

func (r *outboxRig) commit(ctx context.Context, topic string, messages []*message.Message) {
	check(sqldb.InTx(ctx, r.db, nil, func(tx *sql.Tx) error { return r.outbox.Publish(ctx, tx, topic, messages...) }))
}

// analyze does what autovacuum would within a minute.
func (r *outboxRig) analyze(ctx context.Context) {
	must(r.db.ExecContext(ctx, "ANALYZE output_messages"))
}

func (r *outboxRig) throughput(ctx context.Context) float64 {
	r.commit(ctx, r.config.Topic.Name, r.stream.Next(r.config.Size))
	r.analyze(ctx)
	r.start(ctx)
	<-r.published
	started, count := time.Now(), 0
	for ; count < r.config.Size-1 && time.Since(started) < 5*time.Second; count++ {
		<-r.published
	}
	return float64(count) / time.Since(started).Seconds()
}

func (r *outboxRig) delayBehindRefused(ctx context.Context) float64 {
	refused := make([]*message.Message, r.config.Size)
	for i := range refused {
		refused[i] = workload.Sale{Entity: int64(workload.Entities + 1 + i)}.Message()
	}
	r.commit(ctx, refusingTopic, refused)
	r.commit(ctx, r.config.Topic.Name, r.stream.Next(1))
	started := time.Now()
	r.start(ctx)
	select {
	case <-r.published:
	case <-time.After(r.config.Limit):
	}
	return time.Since(started).Seconds()
}

func (r *outboxRig) idleLatency(ctx context.Context) float64 {
	r.start(ctx)
	latencies := make([]time.Duration, r.config.Size)
	for i := range latencies {
		// The relay becomes idle, and the commits are spread evenly over a second of its polling.
		time.Sleep(1600*time.Millisecond + time.Duration(i)*time.Second/time.Duration(len(latencies)))
		r.commit(ctx, r.config.Topic.Name, r.stream.Next(1))
		committed := time.Now()
		<-r.published
		latencies[i] = time.Since(committed)
	}
	slices.Sort(latencies)
	return latencies[len(latencies)/2].Seconds() * 1000
}

func (r *outboxRig) rowsRead(ctx context.Context) float64 {
	r.db.SetMaxOpenConns(1) // Only a connection itself can flush its statistics.
	must(r.db.ExecContext(ctx, "INSERT INTO output_messages (consumer_name, entity, topic, uuid, metadata, payload, stored_at, due_at)"+
		" SELECT 'outbox', 'blocked', $1, i, '{}', '', now(), now() FROM generate_series(1, $2) i", refusingTopic, r.config.Size))
	r.commit(ctx, r.config.Topic.Name, r.stream.Next(1))
	r.analyze(ctx)
	r.start(ctx)
	<-r.published
	counterAfter := func(wait time.Duration) (rows float64) {
		time.Sleep(wait)
		must(r.db.ExecContext(ctx, "SELECT pg_stat_force_next_flush()"))
		const query = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relid = 'output_messages'::regclass"
		check(r.db.QueryRowContext(ctx, query).Scan(&rows))
		return rows
	}
	const settle, window = 5 * time.Second, 6 * time.Second
	before := counterAfter(settle)
	return (counterAfter(window) - before) / window.Seconds()
}
