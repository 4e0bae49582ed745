//go:build unix

package bench_test

import (
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

// BenchmarkLayouts compares each layout of docs/guides/many-handlers.md with a single cqrs handler. Every event has one
// handler, so the database's work is equal. Publishing is timed too, because RabbitMQ copies an event to each consumer
// group before it confirms.
func BenchmarkLayouts(b *testing.B) {
	for _, row := range []struct {
		kind     workload.LayoutKind
		rounds   int
		handlers []int
	}{
		{workload.EventGroup, 24, []int{1, 5, 25, 250}},
		{workload.TopicPerType, 6, []int{1, 5, 25}}, // With 250, these would need over 2,000 quorum queues.
		{workload.SkippingTypes, 6, []int{1, 5, 25}},
	} {
		for _, on := range bothBrokers {
			b.Run(fmt.Sprint(row.kind, "-", on.name), func(b *testing.B) {
				contenders := []contender{{"single", "", startLayout(b, on, workload.Layout{Kind: workload.TopicPerType, Handlers: 1})}}
				for _, n := range row.handlers {
					layout := workload.Layout{Kind: row.kind, Handlers: scaled(b, n)}
					contenders = append(contenders, contender{fmt.Sprint("of-", n), "single", startLayout(b, on, layout)})
				}
				rounds := roundsOr(b, row.rounds)
				b.ReportMetric(float64(rounds), "rounds")
				compareRates(b, rounds, contenders...)
			})
		}
	}
}

// startLayout warms a service up. It returns a function that takes a turn, and returns the events a second.
func startLayout(b *testing.B, on brokerKind, layout workload.Layout) func() float64 {
	from, sales := on.newTopic(b, defaultShards), scaled(b, 500)
	publisher := declareLayout(b, from.address, layout)
	t := startTrial(b, from, workload.Config{
		Mode: workload.CQRS, Layout: layout, Pipelined: true, Concurrency: 16, Turn: sales * layout.Steps(),
	})
	var stream workload.Stream
	turn := func() float64 {
		// An entity has one producer and one type, so that every layout keeps its order.
		var shares [16][]func() error
		for _, msg := range stream.Next(sales) {
			entity := testdb.Must(strconv.Atoi(msg.Metadata["entity"]))(b)
			producer, handler := entity%len(shares), entity%layout.Handlers
			msg.Metadata[workload.TypeField] = layout.Type(handler)
			publish := func() error { return publisher.Publish(layout.Topic(from.address, handler), msg) }
			shares[producer] = append(shares[producer], publish)
		}
		time.Sleep(settle)

		var producers sync.WaitGroup
		began := time.Now()
		for _, share := range shares {
			producers.Go(func() {
				for _, publish := range share {
					assert.NoError(b, publish())
				}
			})
		}
		producers.Wait()
		t.service.number()
		took := time.Since(began)

		from.healthy += sales
		require.Equal(b, from.healthy, t.count(countEffects+" WHERE gaps = 0"), "effects that are in order")
		return float64(sales) / took.Seconds()
	}
	turn()
	turn()
	return turn
}

// declareLayout creates the handlers' topics and consumer groups, and deletes them after the benchmark.
func declareLayout(b *testing.B, base workload.Topic, layout workload.Layout) message.Publisher {
	topics := map[string][]string{}
	for i := range layout.Handlers {
		name := layout.Topic(base, i)
		topics[name] = slices.Compact(append(topics[name], layout.Group(base, i)))
	}
	publisher, _, err := broker.Open(base.URL(), broker.Config{Key: ordering.FromMetadata("entity"), Topics: topics}, nil)
	require.NoError(b, err)
	b.Cleanup(func() {
		require.NoError(b, publisher.Close())
		if base.AMQP != "" {
			for name, groups := range topics {
				rabbitmq.Drop(b, base.AMQP, name, base.Shards, groups...)
			}
			return
		}
		admin := testdb.Must(sarama.NewClusterAdmin(base.Kafka, sarama.NewConfig()))(b)
		for name := range topics {
			assert.NoError(b, admin.DeleteTopic(name))
		}
		require.NoError(b, admin.Close())
	})
	return publisher
}
