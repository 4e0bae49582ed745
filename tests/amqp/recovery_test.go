package amqp_test

import (
	"bytes"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Two instances lose their database for several times the broker's consumer timeout, while messages keep arriving.
// RabbitMQ 4.3 would requeue them one by one. Earlier versions close the channel, which TestBrokerFaults covers.
// OUTAGE_RUNS repeats the test in parallel.
func TestOrderSurvivesLongDatabaseOutage(t *testing.T) {
	t.Parallel()
	for run := range env.Number(t, "OUTAGE_RUNS", 1) {
		t.Run(strconv.FormatUint(run+1, 10), func(t *testing.T) {
			t.Parallel()
			testLongDatabaseOutage(connect(t, services.Value(t, services.AMQP4)))
		})
	}
}

func testLongDatabaseOutage(f *fixture) {
	const events = 130 // more than the prefetch
	pace := 20 * time.Millisecond
	if f.atLeast(4, 3) {
		pace = 200 * time.Millisecond
	}
	f.applyPolicy(`{"consumer-timeout":4000}`)
	config, database := f.config(oneShard), testdb.Create(f.T, testdb.PGX)
	db := database.Open(f.T)
	testdb.Exec(f, db, "CREATE TABLE effects (id serial PRIMARY KEY, event text NOT NULL)")
	var network *proxy.Proxy
	remote := database.Through(f.T, func(upstream string) string {
		network = proxy.New(f, upstream)
		return network.Address
	})
	for range 2 {
		store, err := deduplicator.Open(f.Context(), remote.Open(f.T))
		require.NoError(f, err)
		router := message.NewDefaultRouter(watermill.NopLogger{})
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.KeepOrder(config.Key)))
		router.AddConsumerHandler("stock", f.topic, f.subscriber(config), func(msg *message.Message) error {
			ctx := msg.Context()
			_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO effects (event) VALUES ($1)", string(msg.Payload))
			return err
		})
		routers.Run(f, router)
	}
	f.eventually(f.queues("group", 1)[0], isConsumed)

	network.Refuse(true)
	publisher, messages := f.publisher(config), brokers.Series("a", events)
	for _, msg := range messages {
		f.publish(publisher, msg)
		time.Sleep(pace)
	}
	require.Zero(f, testdb.Count(f, db, "SELECT COUNT(*) FROM effects"), "effects during the outage")
	network.Refuse(false)

	require.Eventually(f, func() bool {
		return testdb.Count(f, db, "SELECT COUNT(*) FROM effects") >= events
	}, 2*timeout, 200*time.Millisecond)
	var order string
	require.NoError(f, db.QueryRowContext(f.Context(), "SELECT string_agg(event, ' ' ORDER BY id) FROM effects").Scan(&order))
	require.Equal(f, strings.Join(brokers.Payloads(messages), " "), order)
}

// droppingConn closes when a channel is opened after the broker has refused an exchange's auto_delete flag, once.
type droppingConn struct {
	net.Conn
	refused atomic.Bool
	armed   *atomic.Bool
}

func (c *droppingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if bytes.Contains(p[:n], []byte("auto_delete")) && c.armed.Swap(false) {
		c.refused.Store(true)
	}
	return n, err
}

func (c *droppingConn) Write(p []byte) (int, error) {
	channelOpen := []byte{0, 20, 0, 10}
	if c.refused.Load() && bytes.Contains(p, channelOpen) {
		_ = c.Close()
	}
	return c.Conn.Write(p)
}

func TestConnectionDropsWhileAForeignExchangeIsDeclared(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f.with(func(ch *amqp.Channel) {
			require.NoError(f, ch.ExchangeDeclare(f.topic, amqp.ExchangeFanout, true, false, false, false, nil))
		})
		network, through := f.through(f)
		config := f.config(oneShard, through)
		var armed atomic.Bool
		config.Connection.Dial = func(network, address string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(f.Context(), network, address)
			return &droppingConn{Conn: conn, armed: &armed}, err
		}
		r := f.readAhead(config)
		armed.Store(true)
		network.Cut()
		f.publish(f.publisher(f.config(oneShard)), newMessage("a", "1"))
		r.WantPayloadsFromTo(1, 1)
		require.False(f, armed.Load())
	})
}

// failingTopology fails its first declarations with an AMQP error code.
type failingTopology struct {
	stock.DefaultTopologyBuilder
	code, failures, calls int
}

func (b *failingTopology) BuildTopology(
	ch *amqp.Channel, queue, exchange string, config stock.Config, logger watermill.LoggerAdapter,
) error {
	if b.calls++; b.calls <= b.failures {
		return &amqp.Error{Code: b.code, Reason: "injected"}
	}
	return b.DefaultTopologyBuilder.BuildTopology(ch, queue, exchange, config, logger)
}

func TestStartRepeatsADeclarationOnlyAfterAnInternalError(t *testing.T) {
	onEither(t, func(f *fixture) {
		recorder := logs.NewRecorder()
		subscribe := func(code, failures int) (calls int, err error) {
			config, topology := f.watermillConfig(nil), &failingTopology{code: code, failures: failures}
			config.TopologyBuilder = topology
			subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, recorder))(f)
			_, err = subscriber.Subscribe(f.Context(), f.topic)
			require.NoError(f, subscriber.Close())
			return topology.calls, err
		}
		calls, err := subscribe(amqp.AccessRefused, 1)
		require.ErrorContains(f, err, "injected")
		require.Equal(f, 1, calls)

		calls, err = subscribe(amqp.InternalError, 100)
		require.ErrorContains(f, err, "injected")
		require.Equal(f, 3, calls)
		require.Len(f, recorder.Errors(), 2)

		_, err = subscribe(amqp.InternalError, 2)
		require.NoError(f, err)
	})
}

func TestDeletedTopologyIsRestored(t *testing.T) {
	onEither(t, func(f *fixture) {
		config, group := f.config(oneShard), f.topic+".group"
		r, publisher := f.readAhead(config), f.publisher(config)

		f.deleteQueues(group + ".unrouted")
		f.eventually(group+".unrouted", isConsumed)

		f.with(func(ch *amqp.Channel) {
			require.NoError(f, ch.QueueUnbind(group+".000", "*.*.*.*.*.*.*.*", group, nil))
		})
		f.publish(publisher, newMessage("a", "1"))
		r.WantPayloadsFromTo(1, 1)

		f.with(func(ch *amqp.Channel) { require.NoError(f, ch.ExchangeDelete(f.topic, false, false)) })
		require.Eventually(f, func() bool {
			return publisher.Publish(f.topic, newMessage("a", "2")) == nil
		}, timeout, 200*time.Millisecond)
		r.WantPayloadsFromTo(2, 2)
	})
}

// The exchange's owner, or another group's subscriber, can declare it before this subscriber finds it missing.
func TestGroupIsBoundToATopicThatAnotherClientRecreated(t *testing.T) {
	onEither(t, func(f *fixture) {
		config := f.config(oneShard)
		r, publisher := f.readAhead(config), f.publisher(config)
		f.with(func(ch *amqp.Channel) {
			require.NoError(f, ch.ExchangeDelete(f.topic, false, false))
			require.NoError(f, ch.ExchangeDeclare(f.topic, amqp.ExchangeFanout, true, true, false, false, nil))
		})
		require.Eventually(f, func() bool {
			return publisher.Publish(f.topic, newMessage("a", "1")) == nil
		}, timeout, 200*time.Millisecond)
		r.WantPayloadsFromTo(1, 1)
	})
}
