package amqp_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"net/http"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// variant changes a config. Both sides must then agree on everything in an [observation].
type variant struct {
	change func(c *stock.Config)
	exists bool // watermill-amqp has declared the queue before
}

var variants = map[string]variant{
	"defaults":          {change: func(*stock.Config) {}},
	"an existing queue": {change: func(*stock.Config) {}, exists: true},
	"a work queue": {change: func(c *stock.Config) {
		c.Exchange, c.Publish.GenerateRoutingKey = stock.NewDurableQueueConfig("").Exchange, c.Queue.GenerateName
	}},
	"a marshaler": {change: func(c *stock.Config) {
		c.Marshaler = stock.CorrelatingMarshaler{NotPersistentDeliveryMode: true}
	}},
	"a topic exchange": {change: func(c *stock.Config) {
		c.Exchange.Type, c.Exchange.Arguments = amqp.ExchangeTopic, amqp.Table{"alternate-exchange": "nowhere"}
		c.Exchange.GenerateName = func(topic string) string { return topic + ".events" }
		c.Publish.GenerateRoutingKey = func(string) string { return "order.paid" }
		c.QueueBind.GenerateRoutingKey = func(string) string { return "order.*" }
	}},
	"a headers exchange": {change: func(c *stock.Config) {
		c.Exchange.Type, c.QueueBind.Arguments = amqp.ExchangeHeaders, amqp.Table{"entity": "a"}
	}},
	"a transient exchange": {change: func(c *stock.Config) { c.Exchange.Durable, c.Exchange.AutoDeleted = false, true }},
	"an internal exchange": {change: func(c *stock.Config) { c.Exchange.Internal = true }},
	"an auto-delete queue": {change: func(c *stock.Config) { c.Queue.AutoDelete = true }},
	"an exclusive queue":   {change: func(c *stock.Config) { c.Queue.Durable, c.Queue.Exclusive = false, true }},
	"a priority queue":     {change: func(c *stock.Config) { c.Queue.Arguments = amqp.Table{"x-max-priority": int32(5)} }},
	"a quorum queue":       {change: func(c *stock.Config) { c.Queue.Arguments, c.Marshaler = quorum(), amqpshard.Marshaler{} }},
	"another queue name": {change: func(c *stock.Config) {
		c.Queue.GenerateName = func(topic string) string { return topic + ".group.001" }
	}},
	"no waiting": {change: func(c *stock.Config) {
		c.Exchange.NoWait, c.Queue.NoWait, c.QueueBind.NoWait, c.Consume.NoWait = true, true, true, true
	}},
	"transactions":   {change: func(c *stock.Config) { c.Publish.ConfirmDelivery, c.Publish.Transactional = false, true }},
	"a channel pool": {change: func(c *stock.Config) { c.Publish.ChannelPoolSize, c.Publish.Mandatory = 2, true }},
	"no requeueing":  {change: func(c *stock.Config) { c.Consume.NoRequeueOnNack = true }},
	"a named consumer": {change: func(c *stock.Config) {
		c.Consume.Consumer, c.Consume.Arguments = "named", amqp.Table{"x-priority": int32(1)}
		c.Consume.Exclusive, c.Consume.NoLocal = true, true
	}},
	"a shared prefetch": {exists: true, change: func(c *stock.Config) { c.Consume.Qos.PrefetchCount = 2 }},
	"no prefetch limit": {exists: true, change: func(c *stock.Config) { c.Consume.Qos.PrefetchCount = 0 }},
	"a builder that hides the broker's errors": {exists: true, change: func(c *stock.Config) {
		c.TopologyBuilder = &opaqueErrors{}
	}},
	"connection settings": {change: func(c *stock.Config) {
		c.Connection.AmqpConfig = &amqp.Config{Properties: amqp.Table{"connection_name": "billing-7"}}
		c.Connection.TLSConfig = &tls.Config{MinVersion: tls.VersionTLS13} // An amqp:// URL ignores it.
	}},
}

// unvaried has the fields of the config that no variant changes, and why.
var unvaried = map[string]string{
	"Connection.AmqpURI":       "every test sets it",
	"Connection.Reconnect":     "it only times reconnects: see TestWatermillSubscriberSurvivesALostConnectionAndADeletedQueue",
	"Publish.Immediate":        "RabbitMQ refuses it, and watermill-amqp's own code sends it",
	"Consume.Qos.PrefetchSize": "RabbitMQ refuses any value but 0, and this subscriber ignores it",
	"Consume.Qos.Global":       "it means nothing with one consumer per channel, and this subscriber ignores it",
}

// opaqueErrors returns errors that do not wrap their cause.
type opaqueErrors struct{ stock.DefaultTopologyBuilder }

func (b *opaqueErrors) BuildTopology(
	ch *amqp.Channel, queue, exchange string, config stock.Config, logger watermill.LoggerAdapter,
) error {
	if b.DefaultTopologyBuilder.BuildTopology(ch, queue, exchange, config, logger) != nil {
		return fmt.Errorf("cannot build the topology of %s", queue)
	}
	return nil
}

func TestSideBySideCoversEveryFieldOfTheConfig(t *testing.T) {
	t.Parallel()
	base, varied := plainConfig("amqp://", "group"), map[string]bool{}
	before := fieldsOf("", reflect.ValueOf(base))
	for _, v := range variants {
		changed := base
		v.change(&changed)
		for name, value := range fieldsOf("", reflect.ValueOf(changed)) {
			varied[name] = varied[name] || value != before[name]
		}
	}
	for name := range before {
		require.NotEqual(t, varied[name], unvaried[name] != "", "%s must be changed by a variant, or else be unvaried", name)
	}
	for name := range unvaried {
		require.Contains(t, before, name)
	}
}

// fieldsOf returns the values of a struct's fields as text, by their paths.
func fieldsOf(prefix string, value reflect.Value) map[string]string {
	fields := map[string]string{}
	for i := range value.NumField() {
		name, field := prefix+value.Type().Field(i).Name, value.Field(i)
		if field.Kind() == reflect.Struct {
			maps.Copy(fields, fieldsOf(name+".", field))
		} else {
			fields[name] = fmt.Sprintf("%#v", field.Interface())
		}
	}
	return fields
}

func TestSideBySideConfigs(t *testing.T) {
	t.Parallel()
	for name, v := range variants {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url := services.Value(t, services.AMQP4)
			const stockClients, ownClients = true, false
			want := newSide(connect(t, url), stockClients).observe(v)
			require.Equal(t, want, newSide(connect(t, url), ownClients).observe(v))
		})
	}
}

// observation is what a program and an operator see of a config. The topic's name is replaced in all of it.
type observation struct {
	PublishFails bool
	Deliveries   []string // UUID, payload, metadata and AMQP properties
	Topology     []string
	Sent         map[string]bool // whether the subscriber has sent these texts to the broker
}

type subscriptionKey struct{}

// observe publishes three messages between SubscribeInitialize and Subscribe, and nacks the last one once.
func (s *side) observe(v variant) observation {
	v.change(&s.config)
	exchange := s.config.Exchange.GenerateName(s.topic)
	s.Cleanup(func() {
		rabbitmq.Drop(s, s.url, s.topic+".events", 0)
		rabbitmq.Drop(s, s.url, s.topic, 2, "group")
	})
	if v.exists {
		s.declareWithWatermill(s.config)
	}
	publisher := s.newPublisher()
	s.config.Marshaler = revealingMarshaler{s.config.Marshaler}
	wire := s.tapWire()
	subscriber := s.newSubscriber()
	require.NoError(s, subscriber.SubscribeInitialize(s.topic))

	batch := brokers.Series("a", 3)
	for i, msg := range batch {
		msg.UUID = "uuid-" + strconv.Itoa(i)
	}
	seen := observation{PublishFails: publisher.Publish(s.topic, batch...) != nil, Topology: s.topology(exchange, v.exists)}
	if seen.PublishFails {
		require.True(s, s.config.Exchange.Internal, "only an internal exchange refuses messages")
		return seen
	}
	messages, err := subscriber.Subscribe(context.WithValue(s.Context(), subscriptionKey{}, "kept"), s.topic)
	require.NoError(s, err)
	deliveries := len(batch) + 1
	if s.config.Consume.NoRequeueOnNack {
		deliveries--
	}
	for n := 1; n <= deliveries; n++ {
		msg := s.receive(messages)
		if n == 1 && s.config.Consume.Qos.PrefetchCount > 0 && !s.config.Queue.Exclusive {
			waiting := len(batch) - s.config.Consume.Qos.PrefetchCount
			s.eventually(s.config.Queue.GenerateName(s.topic), func(q amqp.Queue) bool { return q.Messages == waiting })
		}
		seen.Deliveries = append(seen.Deliveries, s.describe(msg))
		if n == len(batch) {
			msg.Nack()
		} else {
			msg.Ack()
		}
	}
	seen.Sent = map[string]bool{"x-priority": wire.has("x-priority"), "billing-7": wire.has("billing-7")}
	return seen
}

func (s *side) describe(msg *message.Message) string {
	metadata := maps.Clone(msg.Metadata)
	delete(metadata, ordering.PartitionKeyMetadata) // These two are the purpose of the publisher.
	delete(metadata, ordering.PublishedAtMetadata)
	ctx := msg.Context()
	_, hasDeadline := ctx.Deadline()
	text := fmt.Sprint(msg.UUID, string(msg.Payload), metadata, ctx.Value(subscriptionKey{}), ctx.Err(), hasDeadline)
	return strings.ReplaceAll(text, s.topic, "TOPIC")
}

// revealingMarshaler adds a delivery's properties to its metadata.
type revealingMarshaler struct{ stock.Marshaler }

func (m revealingMarshaler) Unmarshal(d amqp.Delivery) (*message.Message, error) {
	msg, err := m.Marshaler.Unmarshal(d)
	if err == nil {
		properties := fmt.Sprintln(d.Exchange, d.RoutingKey, d.DeliveryMode, d.CorrelationId, d.Redelivered, d.ConsumerTag == "named")
		msg.Metadata.Set("properties", properties)
	}
	return msg, err
}

// topology returns the queue, its bindings and the exchange as the management API shows them.
func (s *side) topology(exchange string, existed bool) []string {
	type object struct {
		Name, Type, Source, Destination string
		Durable, Exclusive, Internal    bool
		AutoDelete                      bool   `json:"auto_delete"`
		RoutingKey                      string `json:"routing_key"`
		Arguments                       map[string]json.RawMessage
	}
	queuePath := "queues/" + s.vhost() + "/" + s.config.Queue.GenerateName(s.topic)
	var queue, source object
	var objects []object
	require.NoError(s, json.Unmarshal(s.manage(http.MethodGet, queuePath+"?disable_stats=true", noBody), &queue))
	require.NoError(s, json.Unmarshal(s.manage(http.MethodGet, queuePath+"/bindings", noBody), &objects))
	if exchange != "" {
		require.NoError(s, json.Unmarshal(s.manage(http.MethodGet, "exchanges/"+s.vhost()+"/"+exchange, noBody), &source))
	}
	// A new queue gets the arguments that keep its order, unless an exclusive consumer does that.
	if !s.isStock && !existed && !s.config.Consume.Exclusive {
		require.Contains(s, queue.Arguments, amqp.SingleActiveConsumerArg)
		delete(queue.Arguments, amqp.SingleActiveConsumerArg)
		delete(queue.Arguments, "x-delivery-limit")
	}
	var texts []string
	for _, o := range append(objects, queue, source) {
		text, err := json.Marshal(o)
		require.NoError(s, err)
		texts = append(texts, strings.ReplaceAll(string(text), s.topic, "TOPIC"))
	}
	return texts
}

// wiretap keeps what a client has sent.
type wiretap struct {
	mu   sync.Mutex
	sent []byte
}

func (w *wiretap) has(text string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return bytes.Contains(w.sent, []byte(text))
}

type tappedConn struct {
	net.Conn
	tap *wiretap
}

func (c tappedConn) Write(p []byte) (int, error) {
	c.tap.mu.Lock()
	c.tap.sent = append(c.tap.sent, p...)
	c.tap.mu.Unlock()
	return c.Conn.Write(p)
}

// tapWire applies to the clients that are made from now on.
func (s *side) tapWire() *wiretap {
	tap, settings := &wiretap{}, amqp.Config{}
	if given := s.config.Connection.AmqpConfig; given != nil {
		settings = *given
	}
	settings.Dial = func(network, address string) (net.Conn, error) {
		conn, err := amqp.DefaultDial(time.Minute)(network, address)
		return tappedConn{Conn: conn, tap: tap}, err
	}
	s.config.Connection.AmqpConfig = &settings
	return tap
}
