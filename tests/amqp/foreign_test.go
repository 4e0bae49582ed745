package amqp_test

import (
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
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
			require.Equal(f, want, r.WantPayloadsFromTo(1, 1)[0].Metadata)
			delete(want, amqpshard.RoutingKeyMetadata)
		}
		require.Empty(f, r.Warnings())

		f.foreign(amqp.Publishing{Priority: 5, Expiration: "600000"})
		for _, cause := range []string{"priority property", "expiration property"} {
			r.AwaitWarning(cause)
		}
	})
}

func TestRoutingKeyOfHeartbeatsIsDeliveredLikeAnyOther(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const total = 6
		publishings := numbered(total, 1)
		subscriber := f.subscriber(f.config(oneShard))
		publishRaw(f, f.raw, f.topic, "members", publishings[:2]...) // No instance has a heartbeat queue yet.
		r := brokers.ReadAhead(f, subscriber, f.topic, brokers.DefaultWindow)
		brokers.AckBackward(r.WantPayloadsFromTo(1, 2))
		publishRaw(f, f.raw, f.topic, "members", publishings[2:]...)
		for _, msg := range r.WantPayloadsFromTo(3, total) {
			require.Equal(f, "members", msg.Metadata.Get(amqpshard.RoutingKeyMetadata))
		}
		require.Empty(f, r.Warnings())
	})
}

func TestRoutingKeyOfHeartbeatsWithoutPermissionIsReported(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const exactNames = `^(TOPIC(\.group(\.000|\.unrouted(\.1)?)?)?|amq\.gen.*)$`
		r := f.readAhead(f.config(oneShard, f.user(permissions{exactNames, exactNames, exactNames})))
		publishRaw(f, f.raw, f.topic, "order.paid", numbered(1, 1)...)
		r.WantPayloadsFromTo(1, 1)
		require.Empty(f, r.Warnings())
		publishRaw(f, f.raw, f.topic, "members", amqp.Publishing{})
		r.AwaitWarning(fmt.Sprintf("needs configure permission on %q", f.topic+".group.unrouted.m"))
	})
}

func TestEntityThatCannotBeAPartitionKeyIsReroutedToOneShard(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const events = 12
		binary, long := "\xff\xfe\x00\x07", strings.Repeat("x", ordering.MaxKeyLength+1)
		r := f.readAhead(f.config())
		for _, headers := range []amqp.Table{
			{"entity": []byte(binary)}, {"entity": long}, {ordering.PartitionKeyMetadata: long},
		} {
			publishings := numbered(events, 1)
			for i := range publishings {
				publishings[i].Headers, publishings[i].MessageId = headers, strconv.Itoa(i)
			}
			publishRaw(f, f.raw, f.topic, "order.paid", publishings...)
			received := r.WantPayloadsFromTo(1, events)
			for _, msg := range received {
				require.Same(f, prefetch.ShardFrom(received[0].Context()), prefetch.ShardFrom(msg.Context()))
			}
			brokers.AckBackward(received)
		}
	})
}

func TestReroutingKeepsOrderThroughLostConnections(t *testing.T) {
	onEither(t, func(f *fixture) {
		const total = 1000
		network, through := f.through(f)
		subscriber := f.subscriber(f.config(through))
		publishRaw(f, f.raw, f.topic, "order.paid", numbered(total, 1)...)
		r := brokers.ReadAhead(f, subscriber, f.topic, brokers.DefaultWindow)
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
				require.Positive(f, network.Bytes.Load(), "the subscriber does not connect through the proxy")
				network.Cut()
			}
		}
	})
}

// BenchmarkForeignRoutingKey compares messages that must be rerouted with those that reach their shard directly, from
// the first publish to the last delivery.
func BenchmarkForeignRoutingKey(b *testing.B) {
	for _, server := range []services.Name{services.AMQP, services.AMQP4} {
		for _, shards := range []int{1, 8} {
			b.Run(fmt.Sprintf("%s/shards=%d", server, shards), func(b *testing.B) {
				benchmarkForeignRoutingKey(b, services.Value(b, server), shards)
			})
		}
	}
}

func benchmarkForeignRoutingKey(b *testing.B, address string, shards int) {
	const messages = 2000
	topic := "bench." + watermill.NewShortUUID()
	config := amqpshard.Config{URLs: []string{address}, Group: "group", Shards: shards, Key: ordering.FromMetadata("entity")}
	b.Cleanup(func() { rabbitmq.Drop(b, address, topic, shards, config.Group) })
	ch, err := brokers.Open(amqp.Dial(address))(b).Channel()
	require.NoError(b, err)
	r := brokers.ReadAhead(b, brokers.Open(amqpshard.NewSubscriber(config, nil))(b), topic, brokers.DefaultWindow)
	measure := func(key func(i int) string) time.Duration {
		began := time.Now()
		var publishing sync.WaitGroup
		defer publishing.Wait()
		publishing.Go(func() {
			for i, p := range numbered(messages, messages) {
				assert.NoError(b, ch.Publish(topic, key(i), false, false, p))
			}
		})
		brokers.Take(b, r.Messages, messages)
		return time.Since(began)
	}
	shardKey := func(i int) string { return fmt.Sprintf("%d.%d.%d.0.0.0.0.0", i%2, i/2%2, i/4%2) }
	measure(shardKey) // The subscriber joins its group.
	var direct, rerouted time.Duration
	for b.Loop() {
		direct += measure(shardKey)
		rerouted += measure(func(int) string { return "order.paid" })
	}
	b.ReportMetric(direct.Seconds()/rerouted.Seconds(), "of-direct")
}

func TestProducerDeclaresTheTopicAsTheManualSays(t *testing.T) {
	t.Parallel()
	for name, isAutoDeleted := range map[string]bool{"like the subscriber": true, "before the subscriber": false} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				declare := func(ch *amqp.Channel) {
					require.NoError(f, ch.ExchangeDeclare(f.topic, amqp.ExchangeFanout, true, isAutoDeleted, false, false, nil))
				}
				if !isAutoDeleted {
					f.with(declare)
				}
				messages := f.subscribe(f.subscriber(f.config(oneShard)))
				f.with(declare)
				f.foreign(amqp.Publishing{Body: []byte("1")})
				f.ackPayloads(messages, "1")
			})
		})
	}
}
