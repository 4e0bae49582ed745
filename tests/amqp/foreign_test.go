package amqp_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const firstShardKey = "0.0.0.0.0.0.0.0"

// publishRaw publishes as another program would, and waits for the confirmations.
func publishRaw(t testing.TB, conn *amqp.Connection, topic, key string, publishings ...amqp.Publishing) {
	t.Helper()
	ch, err := conn.Channel()
	require.NoError(t, err)
	defer func() { _ = ch.Close() }()
	require.NoError(t, ch.Confirm(false))
	confirmations := make([]*amqp.DeferredConfirmation, len(publishings))
	for i, publishing := range publishings {
		confirmations[i], err = ch.PublishWithDeferredConfirm(topic, key, false, false, publishing)
		require.NoError(t, err)
	}
	for _, confirmation := range confirmations {
		require.True(t, confirmation.Wait())
	}
}

func numbered(n, entities int) []amqp.Publishing {
	publishings := make([]amqp.Publishing, n)
	for i := range publishings {
		publishings[i] = amqp.Publishing{Headers: amqp.Table{"entity": i % entities}, Body: []byte(strconv.Itoa(i + 1))}
	}
	return publishings
}

func TestPropertiesReachTheHandlerAndAMissingTimeStaysMissing(t *testing.T) {
	onBoth(t, func(f *fixture) {
		r := f.readAhead(f.config(oneShard))
		want := message.Metadata{
			amqpshard.TypeMetadata: "OrderPaid", amqpshard.CorrelationIDMetadata: "c-1", amqpshard.AppIDMetadata: "shop",
			amqpshard.ContentTypeMetadata: "application/json", amqpshard.ContentEncodingMetadata: "gzip",
			amqpshard.ReplyToMetadata: "replies", amqpshard.RoutingKeyMetadata: "order.paid",
		}
		for _, key := range []string{"order.paid", firstShardKey} {
			publishRaw(f, f.raw, f.topic, key, amqp.Publishing{
				Type: "OrderPaid", CorrelationId: "c-1", AppId: "shop", ContentType: "application/json",
				ContentEncoding: "gzip", ReplyTo: "replies", Body: []byte("1"),
			})
			require.Equal(f, want, r.Expect(1, 1)[0].Metadata)
			delete(want, amqpshard.RoutingKeyMetadata)
		}
		require.Empty(f, r.Warnings())

		f.foreign(amqp.Publishing{Priority: 5, Expiration: "600000"})
		publishRaw(f, f.raw, f.topic, "members", amqp.Publishing{})
		for _, cause := range []string{"priority property", "expiration property", `routing key is "members"`} {
			r.AwaitWarning(cause)
		}
	})
}

func TestReroutingKeepsOrderThroughLostConnections(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const total = 1000
		network, through := f.through(f)
		subscriber := f.subscriber(f.config(through))
		publishRaw(f, f.raw, f.topic, "order.paid", numbered(total, 1)...)
		r := brokers.ReadAhead(f, subscriber, f.topic, 0)
		for next := 1; next <= total; {
			msg := f.receive(r.Messages)
			msg.Ack()
			n, err := strconv.Atoi(string(msg.Payload))
			require.NoError(f, err)
			require.LessOrEqual(f, n, next)
			if n < next {
				continue // a duplicate
			}
			next++
			if n == 50 || n == 400 {
				network.Cut()
			}
		}
	})
}

// BenchmarkForeignRoutingKey compares messages that must be rerouted with those that reach their shard directly, from
// the first publish to the last delivery.
func BenchmarkForeignRoutingKey(b *testing.B) {
	for _, server := range []services.Name{services.AMQP, services.AMQP4} {
		b.Run(string(server), func(b *testing.B) {
			address, topic := services.Value(b, server), "bench."+watermill.NewShortUUID()
			config := amqpshard.Config{URLs: []string{address}, Group: "group", Shards: 1, Key: ordering.FromMetadata("entity")}
			b.Cleanup(func() { rabbitmq.Drop(b, address, topic, config.Shards, config.Group) })
			conn := brokers.Open(amqp.Dial(address))(b)
			r := brokers.ReadAhead(b, brokers.Open(amqpshard.NewSubscriber(config, nil))(b), topic, 0)
			measure := func(key string) time.Duration {
				const messages = 2000
				began := time.Now()
				publishRaw(b, conn, topic, key, numbered(messages, messages)...)
				brokers.Take(b, r.Messages, messages)
				return time.Since(began)
			}
			measure(firstShardKey) // The subscriber joins its group.
			var direct, rerouted time.Duration
			for b.Loop() {
				direct += measure(firstShardKey)
				rerouted += measure("order.paid")
			}
			b.ReportMetric(direct.Seconds()/rerouted.Seconds(), "of-direct")
		})
	}
}
