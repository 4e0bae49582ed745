package amqp_test

import (
	"errors"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// B47: messages of other programs, with headers of all types, without UUID and without a routing
// key, come to the shard of their entity.
func TestForeignMessagesB47(t *testing.T) {
	onBoth(t, func(f *fixture) {
		subscriber := f.subscriber(f.config())
		for n := range int32(5) {
			f.foreign(amqp.Publishing{
				Headers:   amqp.Table{"entity": "a", "n": n, "null": nil, "table": amqp.Table{"list": []any{int64(1), "x"}}},
				Timestamp: time.Unix(60, 0), Body: []byte("foreign"),
			})
		}
		messages := f.subscribe(subscriber)
		for n := range 5 {
			msg := f.receive(messages)
			require.Empty(f, msg.UUID)
			require.Equal(f, "foreign", string(msg.Payload))
			require.Equal(f, message.Metadata{
				"entity": "a", "n": strconv.Itoa(n), "null": "", "table": `{"list":[1,"x"]}`,
				ordering.PartitionKeyMetadata: "a", ordering.PublishedAtMetadata: "1970-01-01T00:01:00Z",
			}, msg.Metadata)
			msg.Ack()
		}
	})
}

// B47: Config.Key panics on messages of another program. One has so many headers that there is no room for others.
func TestForeignMessagesHoldUpNobodyB47(t *testing.T) {
	onBoth(t, func(f *fixture) {
		messages := f.subscribe(f.subscriber(f.config(func(c *amqpshard.Config) {
			c.Key = func(msg *message.Message) (string, error) { return strings.Split(string(msg.Payload), ":")[1], nil }
		})))
		for _, size := range []int{130_900, 0} {
			f.foreign(amqp.Publishing{Headers: amqp.Table{"trace": strings.Repeat("x", size)}, MessageId: "id"})
		}
		for _, size := range []int{130_900, 0} {
			msg := f.receive(messages)
			require.Equal(f, "id", msg.UUID)
			require.Len(f, msg.Metadata["trace"], size)
			msg.Ack()
		}
	})
}

// B46, B48: a message that goes back to its quorum queue gets an integer header, and RabbitMQ 4
// drops it the 20th time where nothing else is said. The largest metadata leaves room for that header.
func TestReturnedMoreThanTwentyTimesB46B48(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config(func(c *amqpshard.Config) { c.Shards = 1 })
		subscriber, publisher := f.subscriber(config), f.publisher(config)
		bad, size := newMessage("a", "bad"), 131072
		require.Eventually(f, func() bool {
			size--
			bad.Metadata.Set("big", strings.Repeat("x", size))
			return publisher.Publish(f.topic, bad) == nil
		}, timeout, time.Microsecond)
		require.Greater(f, size, 128_000)
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "good")))
		f.with(func(ch *amqp.Channel) {
			require.NoError(f, ch.Qos(1, 0, false))
			deliveries, err := ch.Consume(f.queues("group", 1)[0], "", false, false, false, false, nil)
			require.NoError(f, err)
			for range 25 {
				select {
				case delivery := <-deliveries:
					require.Equal(f, "bad", string(delivery.Body))
					require.NoError(f, delivery.Reject(true)) // RabbitMQ 4.3 does not count a nack.
				case <-time.After(timeout):
					require.Fail(f, "dropped")
				}
			}
		})
		messages := f.subscribe(subscriber)
		msg := f.receive(messages)
		require.Equal(f, "bad", string(msg.Payload))
		require.Equal(f, "true", msg.Metadata.Get(amqpshard.RedeliveredMetadata))
		require.Contains(f, []string{"25", "26"}, msg.Metadata.Get(amqpshard.DeliveryCountMetadata))
		msg.Ack()
		msg = f.receive(messages)
		require.Equal(f, "good", string(msg.Payload))
		msg.Ack()
	})
}

// B58: all queues are deleted under two instances. They are declared and read again, what was
// published meanwhile comes too, and nothing that was not published.
func TestDeletedQueuesB58(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config(func(c *amqpshard.Config) { c.Shards = 4 })
		publisher := f.publisher(config)
		received := make(chan string)
		for range 2 {
			messages := f.subscribe(f.subscriber(config))
			go func() {
				for msg := range messages {
					msg.Ack()
					select {
					case received <- msg.UUID:
					case <-f.Context().Done():
					}
				}
			}()
		}
		f.deleteQueues(f.queues("group", 4)...)
		missing, refused := map[string]bool{}, map[string]bool{}
		for deadline := time.Now().Add(timeout); len(missing) < 60; {
			msg := newMessage(strconv.Itoa(len(missing)), "")
			err := publisher.Publish(f.topic, msg)
			require.NotErrorIs(f, err, amqpshard.ErrNoGroup)
			// The broker may refuse a message while its queue is being declared again, and may still store it.
			if failed, ok := errors.AsType[*ordering.PublishError](err); ok && len(failed.Refused) > 0 && time.Now().Before(deadline) {
				refused[msg.UUID] = true
				time.Sleep(poll)
				continue
			}
			require.NoError(f, err)
			missing[msg.UUID] = true
		}
		for len(missing) > 0 {
			select {
			case uuid := <-received:
				require.True(f, missing[uuid] || refused[uuid], "%s is unknown, or has come twice", uuid)
				delete(missing, uuid)
			case <-time.After(timeout):
				require.Failf(f, "not delivered", "%d messages", len(missing))
			}
		}
	})
}

// The connection is lost while a handler runs: its context ends at once, and the message comes again.
// The broker is away for a while, and that is one error in the log.
func TestBrokerIsAway(t *testing.T) {
	onBoth(t, func(f *fixture) {
		p, through := f.through(f)
		config, log := f.config(through), logs.NewRecorder()
		publisher := f.publisher(config)
		subscriber := brokers.Open(amqpshard.NewSubscriber(config, log))(f)
		messages := f.subscribe(subscriber)
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "1")))
		first := f.receive(messages)
		require.NoError(f, first.Context().Err())
		p.Refuse(true)
		await(f, first.Context().Done(), "the context ends with the connection")
		var failed *ordering.PublishError
		require.ErrorAs(f, publisher.Publish(f.topic, newMessage("a", "lost")), &failed)
		p.Refuse(false)
		f.publish(publisher, newMessage("a", "2"))
		first.Ack() // too late
		again := f.receive(messages)
		require.Equal(f, first.UUID, again.UUID)
		require.Equal(f, "true", again.Metadata.Get(amqpshard.RedeliveredMetadata))
		again.Ack()
		f.receive(messages).Ack()
		require.NoError(f, subscriber.Close())
		require.Len(f, log.Errors(), 1)
	})
}

// Who changed only the subscriber lost sight of all messages: watermill-amqp went on publishing to a queue that is named
// after the topic, and nothing said so.
func TestMessagesInTheOldQueue(t *testing.T) {
	onBoth(t, func(f *fixture) {
		old := stock.NewDurableQueueConfig(f.url)
		before := brokers.Open(stock.NewSubscriber(old, watermill.NopLogger{}))(f)
		require.NoError(f, before.SubscribeInitialize(f.topic))
		defer f.with(func(ch *amqp.Channel) { _, _ = ch.QueueDelete(f.topic, false, false, false) })
		log := make(lines, 1000)
		f.subscribe(brokers.Open(amqpshard.NewSubscriber(f.config(), log.logger()))(f))
		require.NoError(f, brokers.Open(stock.NewPublisher(old, watermill.NopLogger{}))(f).Publish(f.topic, newMessage("a", "1")))
		log.await(f, "publish with amqpshard.NewPublisher")
	})
}

// While the database was away, the log said that this one of 0 instances has all shards.
func TestNoInstanceCanWork(t *testing.T) {
	onBoth(t, func(f *fixture) {
		log := make(lines, 1000)
		subscriber := brokers.Open(amqpshard.NewSubscriber(f.config(), log.logger()))(f)
		ctx, reader := prefetch.NewReader(f.Context())
		_, err := subscriber.Subscribe(ctx, f.topic)
		require.NoError(f, err)
		log.await(f, "This instance has shards")
		reader.StandAside(true)
		log.await(f, "No instance can work now")
	})
}

// lines are those of a log.
type lines chan string

func (l lines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func (l lines) logger() watermill.LoggerAdapter {
	return watermill.NewSlogLogger(slog.New(slog.NewTextHandler(l, nil)))
}

func (l lines) await(t testing.TB, text string) {
	t.Helper()
	for limit := time.After(timeout); ; {
		select {
		case line := <-l:
			if strings.Contains(line, text) {
				return
			}
		case <-limit:
			require.FailNow(t, "the log does not say: "+text)
		}
	}
}

// The connection has too few channels for all shards.
func TestReadySaysWhichShardsAreNotRead(t *testing.T) {
	onBoth(t, func(f *fixture) {
		subscriber := f.subscriber(f.config(func(c *amqpshard.Config) { c.Shards, c.Connection.ChannelMax = 8, 4 }))
		f.subscribe(subscriber)
		var err error
		require.Eventually(f, func() bool {
			err = subscriber.Ready(f.Context())
			return err != nil && strings.Count(err.Error(), "is not read: open channel: ") == 4
		}, timeout, poll)
		f.Log(err)
	})
}

// V54: Close is bounded, whatever handlers and the broker do. The message comes to the next instance.
func TestCloseIsBoundedV54(t *testing.T) {
	onEither(t, func(f *fixture) {
		p, through := f.through(f)
		config := f.config(through, func(c *amqpshard.Config) { c.CloseTimeout = 200 * time.Millisecond })
		subscriber, publisher := f.subscriber(config), f.publisher(config)
		messages := f.subscribe(subscriber)
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "1")))
		stuck := f.receive(messages)
		p.Stall()
		began := time.Now()
		require.NoError(f, subscriber.Close())
		require.NoError(f, publisher.Close())
		require.Less(f, time.Since(began), 25*time.Second)
		await(f, stuck.Context().Done(), "the context ends")
		p.Release()

		again := f.receive(f.subscribe(f.subscriber(f.config())))
		require.Equal(f, stuck.UUID, again.UUID)
		again.Ack()
	})
}

func TestAnotherNumberOfShardsIsRefused(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f.subscriber(f.config())
		for _, shards := range []int{1, 4} {
			config := f.config()
			config.Shards = shards
			subscriber, err := amqpshard.NewSubscriber(config, nil)
			require.NoError(f, err)
			_, err = subscriber.Subscribe(f.Context(), f.topic)
			require.ErrorIs(f, err, ordering.ErrShards)
			require.ErrorContains(f, err, f.topic)
			require.ErrorContains(f, err, "unrouted.2'") // what is there
		}
		for _, topic := range []string{"", "\xff", "amq.fanout", strings.Repeat("t", 245)} {
			require.ErrorIs(f, f.subscriber(f.config()).SubscribeInitialize(topic), ordering.ErrInvalidOption)
		}
	})
}

// B74: the number of shards changes with a new group, while publishers go on. See docs/operations/resharding.md.
func TestReshardByNewGroupB74(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config()
		small, publisher := f.subscriber(config), f.publisher(config)
		messages, handled, seen := f.subscribe(small), "", map[string]bool{}
		take := func(n int) {
			for range n {
				msg := f.receive(messages)
				if !seen[msg.UUID] { // as Deduplicate does
					seen[msg.UUID] = true
					handled += string(msg.Payload)
				}
				msg.Ack()
			}
		}
		f.publish(publisher, newMessage("a", "1"))
		large := f.subscriber(f.config(func(c *amqpshard.Config) { c.Group, c.Shards = "large", 8 }))
		f.publish(publisher, newMessage("a", "2"), newMessage("a", "3"))
		take(2) // all from before the new group
		require.NoError(f, small.Close())
		messages = f.subscribe(large)
		take(2)
		require.Equal(f, "123", handled)
	})
}
