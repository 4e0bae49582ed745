package main

import (
	"context"
	"database/sql"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

var entityOf = ordering.FromMetadata("entity")

func (s *service) runPlugin(ctx context.Context) {
	c := s.config
	var options []middleware.Option
	if c.Groups > 0 {
		options = append(options, middleware.Groups(c.Groups))
	}
	if c.Concurrency > 0 {
		options = append(options, middleware.Concurrency(c.Concurrency))
	}
	if c.KeepOrder {
		options = append(options, middleware.KeepOrder(entityOf))
	}
	if c.RejectStale {
		options = append(options, middleware.RejectStale(entityOf, ordering.VersionFromMetadata("version")))
		s.seedVersions(ctx)
	}
	if c.Chained {
		options = append(options, chained())
	}
	handler := s.sellProtected
	if c.Batch {
		handler = middleware.Batch(s.sellAll)
	}
	router := s.newRouter()
	router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), options...))
	router.AddConsumerHandler("stock", c.Topic.Name, s.shardSubscriber(), handler)
	check(router.Run(ctx))
}

// seedVersions is for a service that has run for a while, which updates versions and does not insert them.
func (s *service) seedVersions(ctx context.Context) {
	must(s.db.ExecContext(ctx, "INSERT INTO entity_versions (consumer_name, entity, version)"+
		" SELECT 'stock', CONCAT(id, ''), 0 FROM stock"))
}

func (s *service) shardSubscriber() message.Subscriber {
	if s.config.WatermillClients {
		return s.watermillSubscriber()
	}
	topic := s.config.Topic
	if topic.AMQP != "" {
		config := amqpshard.Config{URLs: []string{topic.AMQP}, Group: workload.AMQPGroup, Shards: topic.Shards}
		return must(amqpshard.NewSubscriber(config, nil))
	}
	config := kafkashard.Config{Brokers: topic.Kafka, Group: s.config.Group, Shards: topic.Shards}
	return must(kafkashard.NewSubscriber(config, nil))
}

func (s *service) runPlain(ctx context.Context) {
	s.runOnWatermillsClient(ctx, func(msg *message.Message) error {
		return sqldb.InTx(msg.Context(), s.db, nil, func(tx *sql.Tx) error { return s.sell(msg.Context(), tx, msg.Payload) })
	})
}

// event is what the hand-written consumers read from a message or a Kafka record.
type event struct {
	id, entity, version string
	payload             []byte
}

func (s *service) deduplicateByHand(msg *message.Message) error {
	return s.applyByHand(msg.Context(), event{msg.UUID, msg.Metadata["entity"], msg.Metadata["version"], msg.Payload})
}

// applyByHand is the usual idempotent consumer: it inserts the key first, and does the work if that added a row.
func (s *service) applyByHand(ctx context.Context, e event) error {
	const into = " INTO processed_messages (consumer_name, message_key, processed_at) VALUES "
	insert := "INSERT" + into + "($1, $2, now()) ON CONFLICT DO NOTHING"
	if s.config.MariaDB {
		insert = "INSERT IGNORE" + into + "(?, ?, now())"
	}
	return sqldb.InTx(ctx, s.db, nil, func(tx *sql.Tx) error {
		result, err := tx.ExecContext(ctx, insert, "stock", e.id)
		if err != nil || must(result.RowsAffected()) == 0 {
			return err
		}
		if s.config.RejectStale {
			version := must(strconv.ParseInt(e.version, 10, 64))
			result, err = tx.ExecContext(ctx, raiseVersionByHand, "stock", e.entity, version)
			if err != nil || must(result.RowsAffected()) == 0 {
				return err
			}
		}
		return s.sell(ctx, tx, e.payload)
	})
}

const raiseVersionByHand = "INSERT INTO entity_versions (consumer_name, entity, version) VALUES ($1, $2, $3)" +
	" ON CONFLICT (consumer_name, entity) DO UPDATE SET version = $3 WHERE entity_versions.version < $3"

func (s *service) runOnWatermillsClient(
	ctx context.Context, handler message.NoPublishHandlerFunc, middlewares ...message.HandlerMiddleware,
) {
	if s.config.RejectStale {
		s.seedVersions(ctx)
	}
	router, topic := s.newRouter(), s.config.Topic
	router.AddMiddleware(middlewares...)
	if topic.AMQP == "" {
		subscriber := must(kafka.NewSubscriber(kafkashard.SubscriberConfig(topic.Kafka, s.config.Group), watermill.NopLogger{}))
		router.AddConsumerHandler("stock", topic.Name, subscriber, handler)
	} else {
		config := amqp.NewDurableQueueConfig(topic.AMQP)
		config.Consume.Qos.PrefetchCount = 100
		subscriber := must(amqp.NewSubscriber(config, watermill.NopLogger{}))
		for shard := range topic.Shards {
			router.AddConsumerHandler(topic.Queue(shard), topic.Queue(shard), subscriber, handler)
		}
	}
	check(router.Run(ctx))
}

func (s *service) newRouter() *message.Router {
	router := message.NewDefaultRouter(watermill.NopLogger{})
	if s.config.PrintLatency {
		router.AddMiddleware(printLatency)
	}
	if s.config.Replayed > 0 {
		router.AddMiddleware(printRate(s.config.Replayed))
	}
	return router
}

// ratePrinter returns a function to call after each message. It prints the messages a second from the end of the first
// one to the end of the last, and nothing if messages is 0.
func ratePrinter(messages int) func() {
	var handled atomic.Int64
	firstEnded := sync.OnceValue(time.Now)
	return func() {
		if since := firstEnded(); handled.Add(1) == int64(messages) {
			fmt.Println(float64(messages-1) / time.Since(since).Seconds())
		}
	}
}

func printRate(messages int) message.HandlerMiddleware {
	handled := ratePrinter(messages)
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			outputs := must(next(msg))
			handled()
			return outputs, nil
		}
	}
}

// printLatency is outside the transaction, like every middleware.
func printLatency(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		outputs, err := next(msg)
		sent := must(time.Parse(time.RFC3339Nano, msg.Metadata["sent"]))
		fmt.Println(time.Since(sent).Seconds() * 1000)
		return outputs, err
	}
}

// runCeiling gives each worker entities of its own, so that none ever waits for another.
func (s *service) runCeiling(ctx context.Context) {
	each := int64(workload.Entities / s.config.Concurrency)
	var workers sync.WaitGroup
	for worker := range int64(s.config.Concurrency) {
		workers.Go(func() {
			for i := int64(0); ; i++ {
				msg := workload.Sale{Entity: 1 + worker*each + i%each, Version: 1 + i/each}.Message()
				check(sqldb.InTx(ctx, s.db, nil, func(tx *sql.Tx) error {
					must(tx.ExecContext(ctx, "INSERT INTO done VALUES ($1) ON CONFLICT DO NOTHING", msg.UUID))
					return s.sell(ctx, tx, msg.Payload)
				}))
			}
		})
	}
	workers.Wait()
}
