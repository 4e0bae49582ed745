package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestHandlersKeepTheRules(t *testing.T) {
	for handler, effect := range map[string]struct{ table, topic string }{
		"stock-reserve": {table: "reservations", topic: "orders.reserved"},
		"stock-audit":   {table: "audit"},
	} {
		t.Run(handler, func(t *testing.T) {
			t.Parallel()
			pool, pubSub := openTestPool(t), gochannel.NewGoChannel(gochannel.Config{}, nil)
			test := handlertest.RouterTest{
				Handler:  handler,
				Versions: 2,
				Publish:  func(order, version int) error { return pubSub.Publish("orders", newEvent(order, version)) },
				Rows: func(order int) (count string) {
					query := "SELECT COUNT(*)::text FROM " + effect.table + " WHERE item = $1"
					require.NoError(t, pool.QueryRow(t.Context(), query, fmt.Sprint(order)).Scan(&count))
					return count
				},
			}
			if effect.topic != "" {
				test.Calls = countMessages(t, pubSub, effect.topic)
			}
			subscriber := func(string) message.Subscriber { return pubSub }
			handlertest.TestRouter(t, newRouter(t.Context(), pool, pubSub, subscriber, metric.NewMeterProvider()), test)
		})
	}
}

func TestOutputsIDDependsOnlyOnTheEventsID(t *testing.T) {
	s := stock{db: pgxstore.JoinPool(openTestPool(t))}
	outputID := func(eventID string) string {
		msg := newEvent(7, 1)
		msg.SetContext(handlertest.WithKey(t.Context(), "stock-reserve", eventID))
		outputs, err := s.reserve(msg)
		require.NoError(t, err)
		require.Len(t, outputs, 1)
		return outputs[0].UUID
	}
	first := outputID("e1")
	require.Equal(t, first, outputID("e1"))
	require.NotEqual(t, first, outputID("e2"))
}

// newEvent gives each order its own item.
func newEvent(order, version int) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), fmt.Append(nil, order))
	msg.Metadata = message.Metadata{"event_id": fmt.Sprint(order, "/", version), "order_id": fmt.Sprint(order)}
	return msg
}

// countMessages returns a function that tells how many of an order's messages have been published to topic.
func countMessages(t *testing.T, subscriber message.Subscriber, topic string) func(order int) int {
	var mu sync.Mutex
	counts, messages := map[string]int{}, must(subscriber.Subscribe(t.Context(), topic))
	var reader sync.WaitGroup
	t.Cleanup(reader.Wait)
	reader.Go(func() {
		for msg := range messages {
			mu.Lock()
			counts[msg.Metadata.Get("order_id")]++
			mu.Unlock()
			msg.Ack()
		}
	})
	return func(order int) int {
		mu.Lock()
		defer mu.Unlock()
		return counts[fmt.Sprint(order)]
	}
}

// openTestPool gives a test its own schema, with the service's tables.
func openTestPool(t *testing.T) *pgxpool.Pool {
	dsn, schema := os.Getenv("TEST_POSTGRES_DSN"), "test_"+rand.Text()
	if dsn == "" && os.Getenv("CI") == "" && os.Getenv("TEST_REQUIRE_SERVERS") == "" {
		t.Skip("set TEST_POSTGRES_DSN")
	}
	require.NotEmpty(t, dsn, "set TEST_POSTGRES_DSN")
	ctx, config := context.Background(), must(pgxpool.ParseConfig(dsn))
	config.MaxConns, config.ConnConfig.RuntimeParams["search_path"] = 20, schema
	pool := must(pgxpool.NewWithConfig(ctx, config))
	must(pool.Exec(ctx, "CREATE SCHEMA "+schema))
	t.Cleanup(func() {
		must(pool.Exec(ctx, "DROP SCHEMA "+schema+" CASCADE"))
		pool.Close()
	})
	must(pool.Exec(ctx, "CREATE TABLE reservations (item text); CREATE TABLE audit (item text)"))
	return pool
}
