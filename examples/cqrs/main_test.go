package main

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"os"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestHandlersKeepTheRules(t *testing.T) {
	// Each order has its own product, so that orders share no row.
	const stock = "SELECT quantity FROM stock WHERE product = $1"
	for handler, c := range map[string]struct {
		topic, rows, outputTopic string
		events                   func(id, order string) []any // one for each version
	}{
		"warehouse-orders": {
			topic: "shop.orders",
			rows: `SELECT concat((SELECT status FROM orders WHERE id = $1), ': ', string_agg(entry, ' ' ORDER BY entry))
				FROM history WHERE order_id = $1`,
			events: func(id, order string) []any {
				return []any{OrderPlaced{id, order}, OrderPaid{id, order}, OrderShipped{id, order}}
			},
		},
		"warehouse-sales": {
			topic: "shop.commands.PlaceOrder", rows: "SELECT COUNT(*) FROM sales WHERE order_id = $1", outputTopic: "shop.orders",
			events: func(id, order string) []any { return []any{PlaceOrder{id, order, order}} },
		},
		"warehouse-returns": {
			topic: "shop.commands.ReturnProduct", rows: stock,
			events: func(id, order string) []any { return slices.Repeat([]any{ReturnProduct{id, order, order}}, 2) },
		},
		"warehouse-stock": {
			topic: "shop.events", rows: stock,
			events: func(id, order string) []any { return slices.Repeat([]any{ProductSold{id, order, order}}, 2) },
		},
	} {
		t.Run(handler, func(t *testing.T) {
			t.Parallel()
			db := openTestDB(t)
			router, pubSub := newTestRouter(t, db)
			test := handlertest.RouterTest{
				Handler:  handler,
				Versions: len(c.events("", "")),
				Publish: func(entity, version int) error {
					order := fmt.Sprint(entity)
					if _, err := db.Exec("INSERT INTO stock VALUES ($1, 10) ON CONFLICT DO NOTHING", order); err != nil {
						return err
					}
					event := c.events(fmt.Sprint(order, "/", version), order)[version-1]
					return pubSub.Publish(c.topic, must(marshaler.Marshal(event)))
				},
				Rows: func(order int) (rows string) {
					require.NoError(t, db.QueryRow(c.rows, fmt.Sprint(order)).Scan(&rows))
					return rows
				},
			}
			if c.outputTopic != "" {
				test.Calls = countMessages(t, pubSub, c.outputTopic)
			}
			handlertest.TestRouter(t, router, test)
		})
	}
}

func TestWiringRunsWithoutABroker(t *testing.T) {
	db := openTestDB(t)
	await := func(want, query string) {
		t.Helper()
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			var got string
			require.NoError(c, db.QueryRowContext(t.Context(), query).Scan(&got))
			require.Equal(c, want, got)
		}, time.Minute, 20*time.Millisecond)
	}

	router, pubSub := newTestRouter(t, db)
	ended := make(chan error, 1)
	go func() { ended <- router.Run(t.Context()) }()
	defer func() {
		assert.NoError(t, router.Close())
		select {
		case err := <-ended:
			assert.NoError(t, err)
		case <-time.After(time.Minute):
			t.Error("the router does not stop")
		}
	}()

	// GoChannel keeps no order, so wait for each message's effect before publishing the next.
	require.NoError(t, pubSub.Publish("shop.commands.PlaceOrder", must(marshaler.Marshal(PlaceOrder{"a", "7", "apple"}))))
	await("placed", "SELECT status FROM orders")
	require.NoError(t, pubSub.Publish("shop.orders", must(marshaler.Marshal(OrderPaid{"b", "7"}))))
	await("paid", "SELECT status FROM orders")
	require.NoError(t, pubSub.Publish("shop.events", must(marshaler.Marshal(ProductSold{"c", "7", "apple"}))))
	await("9", "SELECT quantity FROM stock")

	type OrderRefunded OrderPaid
	require.NoError(t, pubSub.Publish("shop.orders", must(marshaler.Marshal(OrderRefunded{"d", "7"}))))
	select {
	case letter := <-must(pubSub.Subscribe(t.Context(), "shop.warehouse.poison")):
		letter.Ack()
		require.Contains(t, letter.Metadata.Get("reason_poisoned"), `unknown type "OrderRefunded"`)
	case <-time.After(time.Minute):
		t.Fatal("the unknown type is not poisoned")
	}
}

func newTestRouter(t *testing.T, db *sql.DB) (*message.Router, *gochannel.GoChannel) {
	// Each subscription of a GoChannel gets every message, as a consumer group does.
	pubSub := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	forGroup := func(string, ...string) (message.Subscriber, error) { return pubSub, nil }
	router := message.NewDefaultRouter(watermill.NopLogger{})
	require.NoError(t, wire(router, must(deduplicator.Open(t.Context(), db)), pubSub, pubSub, forGroup))
	return router, pubSub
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
			counts[must(orderID(msg))]++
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

// openTestDB gives a test its own schema, with the service's tables.
func openTestDB(t *testing.T) *sql.DB {
	dsn, schema := os.Getenv("TEST_POSTGRES_DSN"), "test_"+rand.Text()
	if dsn == "" && os.Getenv("CI") == "" && os.Getenv("TEST_REQUIRE_SERVERS") == "" {
		t.Skip("set TEST_POSTGRES_DSN")
	}
	require.NotEmpty(t, dsn, "set TEST_POSTGRES_DSN")
	config := must(pgx.ParseConfig(dsn))
	config.RuntimeParams["search_path"] = schema
	db := pgxstore.OpenDB(*config)
	db.SetMaxOpenConns(20)
	must(db.Exec("CREATE SCHEMA " + schema))
	t.Cleanup(func() {
		must(db.Exec("DROP SCHEMA " + schema + " CASCADE"))
		require.NoError(t, db.Close())
	})
	// The statements in the package comment stand for your migrations.
	for _, statement := range regexp.MustCompile(`(?m)(CREATE|INSERT) .*;$`).FindAll(must(os.ReadFile("main.go")), -1) {
		must(db.Exec(string(statement)))
	}
	return db
}
