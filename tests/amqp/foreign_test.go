package amqp_test

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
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

func TestUserWhoMayNotDeclareTheBypassIsRefused(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const allButTheBypass = `^TOPIC(\.group(\.000|\.unrouted(\.1)?|\.m\..*)?)?$`
		config := f.config(oneShard, f.user(permissions{allButTheBypass, allButTheBypass, allButTheBypass}))
		err := brokers.Open(amqpshard.NewSubscriber(config, nil))(f).SubscribeInitialize(f.topic)
		require.ErrorContains(f, err, fmt.Sprintf("needs configure permission on %q", f.topic+".group.unrouted.m"))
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
