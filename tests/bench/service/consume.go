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
	"github.com/rabbitmq/amqp091-go"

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
	var options []pluginOption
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
	if !c.KeepOrder && !c.RejectStale {
		options = append(options, anyOrder())
	}
	if c.Chained {
		options = append(options, middleware.ChainTransactions())
	}
	if c.Turn > 0 {
		options = append(options, s.countTurns())
	}
	if c.PGXPool {
		s.moveToPGXPool(ctx)
	}
	handler := s.sellProtected
	if c.Batch {
		handler = middleware.Batch(s.sellAll)
	}
	router := s.newRouter()
	router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), options...))
	if payload := c.Payload(); len(payload) > 0 {
		router.AddHandler("stock", c.Topic.Name, s.shardSubscriber(), "invoices", discard{},
			func(msg *message.Message) ([]*message.Message, error) {
				return []*message.Message{message.NewMessage(msg.UUID, payload)}, handler(msg)
			})
	} else {
		router.AddConsumerHandler("stock", c.Topic.Name, s.shardSubscriber(), handler)
	}
	check(router.Run(ctx))
}

// discard is a publisher that costs nothing.
type discard struct{}

func (discard) Publish(string, ...*message.Message) error { return nil }
func (discard) Close() error                              { return nil }

// seedVersions is for a service that has run for a while, which updates versions and does not insert them.
func (s *service) seedVersions(ctx context.Context) {
	must(s.db.ExecContext(ctx, "INSERT INTO entity_versions (consumer_name, entity, version)"+
		" SELECT 'stock', CONCAT('"+s.config.EntityPrefix()+"', id), 0 FROM stock"))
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

// event is what the hand-written consumers read from a message, a Kafka record or a delivery of RabbitMQ.
type event struct {
	id, entity, version string
	payload             []byte
	sent                string // only for Config.PrintLatency
}

func (s *service) deduplicateByHand(msg *message.Message) error {
	e := event{id: msg.UUID, entity: msg.Metadata["entity"], version: msg.Metadata["version"], payload: msg.Payload}
	return s.applyByHand(msg.Context(), e)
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
		if err := s.sell(ctx, tx, e.payload); err != nil || !s.config.Output {
			return err
		}
		return storeOutputByHand(ctx, tx, e)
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
		config.Consume.Qos.PrefetchCount, config.TopologyBuilder = prefetch, &existingQueues{}
		subscriber := must(amqp.NewSubscriber(config, watermill.NopLogger{}))
		for shard := range topic.Shards {
			router.AddConsumerHandler(topic.Queue(shard), topic.Queue(shard), subscriber, handler)
		}
	}
	check(router.Run(ctx))
}

// existingQueues declares nothing, so that Watermill's subscriber reads whichever type of queue the benchmark has created.
type existingQueues struct{ amqp.DefaultTopologyBuilder }

func (*existingQueues) BuildTopology(*amqp091.Channel, string, string, amqp.Config, watermill.LoggerAdapter) error {
	return nil
}

func (s *service) newRouter() *message.Router {
	router := message.NewDefaultRouter(watermill.NopLogger{})
	if s.config.PrintLatency {
		router.AddMiddleware(printLatency)
	}
	if s.config.Replayed > 0 {
		router.AddMiddleware(afterEach(ratePrinter(s.config.Replayed)))
	}
	if s.config.Turn > 0 && !s.config.Output && s.config.Mode != workload.Plugin {
		router.AddMiddleware(afterEach(s.countDone))
	}
	return router
}

// countDone tells the benchmark when the last message of a turn is done.
func (s *service) countDone() {
	if done := s.done.Add(1); s.config.Turn > 0 && done%int64(s.config.Turn) == 0 {
		fmt.Println(done)
	}
}

// ratePrinter returns a function to call after each message. It prints the messages a second from the end of the first
// one to the end of the last.
func ratePrinter(messages int) func() {
	var handled atomic.Int64
	firstEnded := sync.OnceValue(time.Now)
	return func() {
		if since := firstEnded(); handled.Add(1) == int64(messages) {
			fmt.Println(float64(messages-1) / time.Since(since).Seconds())
		}
	}
}

func afterEach(handled func()) message.HandlerMiddleware {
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
		printMillisecondsSince(msg.Metadata["sent"])
		return outputs, err
	}
}

func printMillisecondsSince(sent string) {
	fmt.Println(time.Since(must(time.Parse(time.RFC3339Nano, sent))).Seconds() * 1000)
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
