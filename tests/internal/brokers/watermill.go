package brokers

import (
	"net"
	"time"

	"github.com/IBM/sarama"
	stockamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"

	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// openWatermill opens Watermill's clients as a service does, with the timeouts that the module's own get here.
func (b Broker) openWatermill(group string) (*broker.Publisher, *broker.Subscriber, error) {
	config := broker.Config{WatermillClients: true, Group: group, Shards: Shards}
	config.HandlerTimeout, config.CloseTimeout = b.HandlerTimeout, b.CloseTimeout
	if b.Name != services.Kafka {
		if b.WatermillPrefetch > 0 {
			config.WatermillAMQP = func(c *stockamqp.Config) { c.Consume.Qos.PrefetchCount = b.WatermillPrefetch }
		}
		return broker.Open(b.amqp(group).URLs[0], config, nil)
	}
	config.WatermillKafka = func(settings *sarama.Config) {
		settings.Consumer.Group.Session.Timeout = 6 * time.Second
		settings.Consumer.Group.Heartbeat.Interval = noticed / 10
		settings.Net.Proxy.Enable, settings.Net.Proxy.Dialer = b.Proxy != "", FixedDialer(b.Proxy)
	}
	return broker.Open("kafka://"+b.Value, config, nil)
}

// FixedDialer makes sarama connect to one address, whatever the broker advertises.
type FixedDialer string

// Dial ignores the address that it is given.
func (d FixedDialer) Dial(network, _ string) (net.Conn, error) { return net.Dial(network, string(d)) }
