// Package brokers opens publishers and subscribers for Kafka and RabbitMQ that keep the messages
// of an entity in order.
package brokers

import (
	"context"
	"net"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Shards is how many a topic has.
const Shards = 4

// Broker is a server. It can be told to another process.
type Broker struct {
	Name  services.Name
	Value string // its URL or address
	Proxy string // host and port where to find it instead; "" is none

	HandlerTimeout, CloseTimeout time.Duration // 0 is the subscriber's default

	Watermill bool // use watermill-kafka or watermill-amqp instead of this module's own clients

	WatermillPrefetch int // watermill-amqp's Consume.Qos.PrefetchCount; 0 is its default
}

func (b Broker) String() string {
	if b.Watermill {
		return "watermill-" + string(b.Name)
	}
	return string(b.Name)
}

// noticed is after what time the server gives up on a consumer of which it hears nothing.
const noticed = 2 * time.Second

// Publisher opens a publisher.
func (b Broker) Publisher() (message.Publisher, error) {
	if b.Watermill {
		publisher, _, err := b.openWatermill("")
		return publisher, err
	}
	if b.Name != services.Kafka {
		return amqpshard.NewPublisher(b.amqp(""), nil)
	}
	return kafkashard.NewPublisher(b.kafka(""), nil)
}

// Subscriber opens a subscriber that is also a message.SubscribeInitializer. Each group gets
// every message.
func (b Broker) Subscriber(group string) (message.Subscriber, error) {
	if b.Watermill {
		publisher, subscriber, err := b.openWatermill(group)
		if err != nil {
			return nil, err
		}
		return subscriber, publisher.Close()
	}
	if b.Name != services.Kafka {
		return amqpshard.NewSubscriber(b.amqp(group), nil)
	}
	return kafkashard.NewSubscriber(b.kafka(group), nil)
}

func (b Broker) kafka(group string) kafkashard.Config {
	config := kafkashard.Config{Brokers: strings.Split(b.Value, ","), Group: group, Shards: Shards, Options: []kgo.Opt{
		kgo.SessionTimeout(6 * time.Second), // the least that Kafka takes
		kgo.HeartbeatInterval(noticed / 10),
	}}
	config.HandlerTimeout, config.CloseTimeout = b.HandlerTimeout, b.CloseTimeout
	if b.Proxy != "" { // whatever address Kafka has said it is at
		config.Options = append(config.Options, kgo.Dialer(func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, b.Proxy)
		}))
	}
	return config
}

func (b Broker) amqp(group string) amqpshard.Config {
	address, err := url.Parse(b.Value)
	if err != nil {
		panic(err) // it worked for others
	}
	address.RawQuery = "heartbeat=1" // it gives up after two
	if b.Proxy != "" {
		address.Host = b.Proxy
	}
	return amqpshard.Config{
		URLs: []string{address.String()}, Group: group, Shards: Shards,
		HandlerTimeout: b.HandlerTimeout, CloseTimeout: b.CloseTimeout,
	}
}

// Drop deletes what RabbitMQ has for a topic and its group, once nobody uses it.
func (b Broker) Drop(t testing.TB, topic, group string) {
	t.Helper()
	if b.Name != services.Kafka {
		rabbitmq.Drop(t, b.Value, topic, Shards, group)
	}
}
