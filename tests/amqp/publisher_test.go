package amqp_test

import (
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// A key's shard has the number of its Kafka partition, in each group. Concurrent calls keep
// their order.
func TestShardIsThatOfKafka(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config(func(c *amqpshard.Config) { c.Shards = 8 })
		f.subscriber(config)
		f.subscriber(f.config(func(c *amqpshard.Config) { c.Group, c.Shards = "one", 1 }))
		publisher := f.publisher(config)
		const publishers, keys, events = 4, 25, 20
		var publishing sync.WaitGroup
		for p := range publishers {
			publishing.Go(func() {
				for n := range events {
					batch := make([]*message.Message, keys)
					for key := range batch {
						batch[key] = newMessage(fmt.Sprint(p, " ", key), strconv.Itoa(n))
					}
					if err := publisher.Publish(f.topic, batch...); err != nil {
						f.Errorf("publish: %v", err)
					}
				}
			})
		}
		publishing.Wait()
		next := map[string]int{}
		for shard, queue := range f.queues("group", 8) {
			for _, delivery := range f.consume(queue, f.depth(queue)) {
				key := delivery.Headers[ordering.PartitionKeyMetadata].(string)
				require.Equal(f, ordering.Shard(key, 8), shard)
				require.Equal(f, strconv.Itoa(next[key]), string(delivery.Body))
				next[key]++
			}
		}
		require.Len(f, next, publishers*keys)
		require.Equal(f, publishers*keys*events, f.depth(f.queues("one", 1)...))
	})
}

// B60: RabbitMQ confirms what it drops.
func TestPublishToNobodyB60(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config()
		publisher, msg := f.publisher(config), newMessage("a", "")
		var failed *ordering.PublishError
		require.ErrorAs(f, publisher.Publish(f.topic, msg), &failed)
		require.Equal(f, []string{msg.UUID}, failed.Unsent)
		require.ErrorContains(f, failed, "no group reads the topic")

		f.subscriber(config)
		require.NoError(f, publisher.Publish(f.topic, msg))
		f.with(func(ch *amqp.Channel) { require.NoError(f, ch.ExchangeDelete(f.topic+".group", false, false)) })
		require.ErrorAs(f, publisher.Publish(f.topic, msg), &failed, "the last group is gone")
		f.subscriber(config)
		f.publish(publisher, msg)
	})
}

// B60: the exchange is there, but not for a group: it is that of another service, or a group's own.
func TestPublishToForeignExchangeB60(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config()
		f.with(func(ch *amqp.Channel) {
			require.NoError(f, ch.ExchangeDeclare(f.topic, amqp.ExchangeFanout, true, false, false, false, nil))
		})
		publisher := f.publisher(config)
		var publishing sync.WaitGroup
		for range 4 {
			publishing.Go(func() {
				batch := make([]*message.Message, 500)
				for i := range batch {
					batch[i] = newMessage("a", "")
				}
				var failed *ordering.PublishError
				if err := publisher.Publish(f.topic, batch...); !errors.As(err, &failed) || len(failed.Refused) != len(batch) {
					f.Errorf("Publish returned %v", err)
				}
			})
		}
		publishing.Wait()

		f.subscriber(config)
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "")))
		require.ErrorContains(f, publisher.Publish(f.topic+".group", newMessage("a", "")), "no group reads the topic")
		require.Equal(f, 1, f.depth(f.queues("group", 2)...))
	})
}

// B60: a queue is full. The messages that it refuses are named, and others are stored.
func TestRefusedAmongOthersB60(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config()
		f.subscriber(config)
		publisher := f.publisher(config)
		ch, err := f.raw.Channel()
		require.NoError(f, err)
		defer ch.Close()
		full, err := ch.QueueDeclare("", false, true, true, false, amqp.Table{amqp.QueueMaxLenArg: int32(1), amqp.QueueOverflowArg: amqp.QueueOverflowRejectPublish})
		require.NoError(f, err)
		key := "" // of the first shard
		for i := 0; ordering.Shard(key, 2) != 0 || key == ""; i++ {
			key = strconv.Itoa(i)
		}
		require.NoError(f, ch.QueueBind(full.Name, "0.#", f.topic+".group", false, nil))
		require.NoError(f, publisher.Publish(f.topic, newMessage(key, "")))
		for range 3 {
			var batch []*message.Message
			var refused []string
			for i := range 20 {
				msg := newMessage(strconv.Itoa(i), "")
				if batch = append(batch, msg); ordering.Shard(strconv.Itoa(i), 2) == 0 {
					refused = append(refused, msg.UUID)
				}
			}
			var failed *ordering.PublishError
			require.ErrorAs(f, publisher.Publish(f.topic, batch...), &failed)
			require.Equal(f, refused, failed.Refused)
			require.Empty(f, append(failed.Unknown, failed.Unsent...))
		}
	})
}

func TestFullQueueCostsAtMostOneConnectionASecond(t *testing.T) {
	onBoth(t, func(f *fixture) {
		var dials atomic.Int64
		counted := amqp.Config{Dial: func(network, address string) (net.Conn, error) {
			dials.Add(1)
			return net.Dial(network, address)
		}}
		config := f.config(oneShard)
		f.subscriber(config)
		full := f.topic + ".full"
		f.with(func(ch *amqp.Channel) {
			limit := amqp.Table{amqp.QueueMaxLenArg: int32(0), amqp.QueueOverflowArg: amqp.QueueOverflowRejectPublish}
			_, err := ch.QueueDeclare(full, false, false, true, false, limit)
			require.NoError(f, err)
			require.NoError(f, ch.QueueBind(full, "", f.topic, false, nil))
		})
		stockConfig := amqpshard.ConsistentHash(f.url, config.Group, 1)
		config.Connection, stockConfig.Connection.AmqpConfig = counted, &counted
		began := time.Now()
		own := f.publisher(config)
		publishers := []message.Publisher{own, f.watermillPublisher(stockConfig)}
		dials.Store(0)
		for range 30 {
			for _, publisher := range publishers {
				require.Error(f, publisher.Publish(f.topic, newMessage("a", "")))
			}
		}
		require.LessOrEqual(f, dials.Load(), int64(time.Since(began)/time.Second))

		// RabbitMQ 3.10 can refuse a channel for ever, so the connection must still be replaced.
		require.Eventually(f, func() bool {
			return own.Publish(f.topic, newMessage("a", "")) != nil && dials.Load() > 0
		}, timeout, 10*poll)
		f.with(func(ch *amqp.Channel) { require.NoError(f, ch.QueueUnbind(full, "", f.topic, nil)) })
		for _, publisher := range publishers {
			require.NoError(f, publisher.Publish(f.topic, newMessage("a", "")))
		}
	})
}

// The broker closes the channel for a message that is too large. Only that one must not be published again.
func TestTooLargeForTheBroker(t *testing.T) {
	t.Parallel()
	f := connect(t, services.Value(t, services.AMQP4)) // its limit is 16 MiB
	config := f.config()
	f.subscriber(config)
	large := newMessage("a", strings.Repeat("x", 17<<20))
	err := f.publisher(config).Publish(f.topic, newMessage("a", ""), large, newMessage("a", ""))
	var failed *ordering.PublishError
	require.ErrorAs(t, err, &failed)
	require.ErrorIs(t, err, ordering.ErrInvalidMessage)
	require.Equal(t, []string{large.UUID}, failed.Refused)
}

// B63: a broker with an alarm does not read. The messages are larger than what sockets buffer, so
// the write blocks too.
func TestPublishTimeoutB63(t *testing.T) {
	onBoth(t, func(f *fixture) {
		p, through := f.through(f)
		config := f.config(through, func(c *amqpshard.Config) { c.PublishTimeout = time.Second })
		f.subscriber(config)
		publisher := f.publisher(config)
		f.publish(publisher, newMessage("a", "before"))
		p.Stall()
		var publishing sync.WaitGroup
		for name, payload := range map[string]string{"confirm": "small", "write": strings.Repeat("x", 32<<20), "turn": "small"} {
			publishing.Go(func() {
				began := time.Now()
				err := publisher.Publish(f.topic, newMessage("a", payload))
				if _, ok := err.(*ordering.PublishError); !ok || time.Since(began) > 20*time.Second {
					f.Errorf("%s: Publish returned %v after %v", name, err, time.Since(began))
				}
			})
		}
		publishing.Wait()
		p.Release()
		f.publish(publisher, newMessage("a", "after"))
	})
}

// V51: with one of the nodes away nothing started.
func TestOneNodeIsAwayV51(t *testing.T) {
	onEither(t, func(f *fixture) {
		dead, through := f.through(f)
		dead.Refuse(true)
		config := f.config(through)
		config.URLs = append(config.URLs, f.url)
		for range 5 { // each takes the addresses in another order
			f.publisher(config)
		}
		messages := f.subscribe(f.subscriber(config))
		f.publish(f.publisher(config), newMessage("a", ""))
		f.receive(messages).Ack()

		address, err := url.Parse(f.url)
		require.NoError(f, err)
		address.User = url.UserPassword("nobody", "swordfish")
		_, err = amqpshard.NewPublisher(amqpshard.Config{URLs: []string{config.URLs[0], address.String()}}, nil)
		require.ErrorContains(f, err, address.Host)
		require.NotContains(f, err.Error(), "swordfish")
	})
}

// Connections that are opened at once share the map.
func TestConnectionPropertiesStayAsTheyAre(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config(func(c *amqpshard.Config) { c.Connection.Properties = amqp.Table{"connection_name": "shop"} })
		f.publisher(config)
		require.Equal(f, amqp.Table{"connection_name": "shop"}, config.Connection.Properties)
	})
}

// tokens are credentials that are renewed.
type tokens func() string

func (tokens) Mechanism() string  { return "PLAIN" }
func (t tokens) Response() string { return "\x00guest\x00" + t() }

func TestCredentialsAreRenewed(t *testing.T) {
	onBoth(t, func(f *fixture) {
		p, through := f.through(f)
		var mu sync.Mutex
		asked := 0
		config := f.config(through)
		config.Connection.SASL = []amqp.Authentication{tokens(func() string {
			mu.Lock()
			defer mu.Unlock()
			asked++
			return "guest"
		})}
		f.subscriber(config)
		publisher := f.publisher(config)
		before := asked
		p.Cut()
		f.publish(publisher, newMessage("a", ""))
		require.Greater(f, asked, before)
	})
}
