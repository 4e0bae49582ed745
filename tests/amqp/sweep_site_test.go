package amqp_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

// site is the topic of one cell of the sweep. The client under test connects through a proxy, as a user that has only
// the manual's permissions. Its counterpart connects directly, as an administrator.
type site struct {
	*fixture
	trial *brokers.Trial
	kind  clientKind

	network   *proxy.Proxy
	tested    endpoint
	user      string
	granted   permissions
	isRefused atomic.Bool // The broker has denied the client under test something.

	// A fault may change these before it opens a client.
	shards         int
	publishTimeout time.Duration
}

// endpoint says how a client connects.
type endpoint struct {
	url      string
	settings amqp.Config
}

func newSite(trial *brokers.Trial, url string, kind clientKind) *site {
	s := &site{fixture: connect(trial.T, url), trial: trial, kind: kind, shards: 1, publishTimeout: timeout}
	s.Cleanup(func() { rabbitmq.Drop(s, url, s.topic, s.shards, "group") })
	return s
}

func (s *site) direct() endpoint { return endpoint{url: s.url} }

// admit creates the user and the proxy of the client under test.
func (s *site) admit(granted permissions) {
	s.user, s.granted = s.newUser(), granted
	s.permit(s.user, granted)
	network, proxied := s.proxied(s)
	address, err := url.Parse(proxied)
	require.NoError(s, err)
	address.User = url.UserPassword(s.user, password)
	s.network, s.tested.url = network, address.String()
	s.tested.settings.Dial = func(network, address string) (net.Conn, error) {
		conn, err := amqp.DefaultDial(30*time.Second)(network, address) // as without a Dial function
		return refusalSpy{Conn: conn, isRefused: &s.isRefused}, err
	}
}

// refusalSpy notes that the broker has denied a request, which the clients do not always say.
type refusalSpy struct {
	net.Conn
	isRefused *atomic.Bool
}

func (c refusalSpy) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if bytes.Contains(p[:n], []byte("ACCESS_REFUSED")) || bytes.Contains(p[:n], []byte("NOT_ALLOWED")) {
		c.isRefused.Store(true)
	}
	return n, err
}

func (s *site) ownConfig(to endpoint) amqpshard.Config {
	return amqpshard.Config{
		URLs: []string{to.url}, Connection: to.settings, Group: "group", Shards: s.shards, Key: byEntity,
		PublishTimeout: s.publishTimeout,
	}
}

func (s *site) openPublisher(to endpoint) message.Publisher {
	if s.kind.config == nil {
		publisher, err := amqpshard.NewPublisher(s.ownConfig(to), s.trial.Logger)
		require.NoError(s, err)
		s.trial.Own(publisher)
		return publisher
	}
	config := s.kind.config(to.url, s.shards)
	config.Connection.AmqpConfig, config.Publish.ChannelPoolSize = &to.settings, s.kind.poolSize
	config.Publish.Transactional, config.Publish.ConfirmDelivery = s.kind.isTransactional, !s.kind.isTransactional
	publisher, err := amqpshard.NewWatermillPublisher(config, byEntity, s.trial.Logger)
	require.NoError(s, err)
	publisher.PublishTimeout = s.publishTimeout
	s.trial.Own(publisher)
	return publisher
}

type sweptSubscriber interface {
	brokers.Subscriber
	message.SubscribeInitializer
}

func (s *site) openSubscriber(to endpoint) (subscriber sweptSubscriber) {
	var err error
	if s.kind.config == nil {
		subscriber, err = amqpshard.NewSubscriber(s.ownConfig(to), s.trial.Logger)
	} else {
		config := s.kind.config(to.url, s.shards)
		config.Connection.AmqpConfig, config.Consume.Qos.PrefetchCount = &to.settings, 100
		subscriber, err = amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, s.trial.Logger)
	}
	require.NoError(s, err)
	s.trial.Own(subscriber)
	return subscriber
}

// declare creates the topic's queues, which nobody reads yet.
func (s *site) declare() {
	require.NoError(s, s.openSubscriber(s.direct()).SubscribeInitialize(s.topic))
}

func (s *site) startReading(to endpoint) brokers.Subscriber {
	subscriber := s.openSubscriber(to)
	require.NoError(s, s.trial.Read(subscriber, s.topic))
	return subscriber
}

// testedPublisher returns the publisher under test, which has not published yet.
func (s *site) testedPublisher() message.Publisher {
	granted := permissions{configure: "^$", write: "^TOPIC$", read: "^$"}
	if s.kind.config != nil {
		granted.configure = "^TOPIC$" // watermill-amqp declares the exchange.
	}
	s.admit(granted)
	return s.openPublisher(s.tested)
}

func (s *site) admitSubscriber() { s.admit(permissions{groupAndTopic, groupOnly, groupAndTopic}) }

// runService starts the subscriber under test and a publisher, and waits until a message has passed through both.
func (s *site) runService() (message.Publisher, brokers.Subscriber) {
	s.admitSubscriber()
	subscriber, publisher := s.startReading(s.tested), s.openPublisher(s.direct())
	s.store(publisher, events(1, 0)...)
	s.trial.AwaitDelivery()
	return publisher, subscriber
}

const kB, mB = 1 << 10, 1 << 20

// events returns messages of the same size and of different entities.
func events(n, size int) []*message.Message {
	messages := make([]*message.Message, n)
	for i := range messages {
		messages[i] = newMessage(strconv.Itoa(i), strings.Repeat("x", size))
	}
	return messages
}

func (s *site) store(publisher message.Publisher, messages ...*message.Message) {
	s.Helper()
	require.NoError(s, s.trial.Publish(publisher, s.topic, messages...))
}

// storeUnrouted publishes as another program does, so that a subscriber must reroute the messages.
func (s *site) storeUnrouted(n, size int) {
	publishings := make([]amqp.Publishing, n)
	for i := range publishings {
		uuid := watermill.NewUUID()
		publishings[i] = amqp.Publishing{MessageId: uuid, Headers: amqp.Table{"entity": uuid}, Body: make([]byte, size)}
		s.trial.Expect(uuid)
	}
	publishRaw(s, s.raw, s.topic, "", publishings...)
}

// keepTrying repeats an attempt until it succeeds. Each attempt costs the broker some work, so it waits in between.
func (s *site) keepTrying(what string, attempt func() bool) {
	s.Helper()
	for deadline := time.Now().Add(brokers.RecoveryLimit); !attempt(); time.Sleep(500 * time.Millisecond) {
		if time.Now().After(deadline) {
			s.Fatalf("timed out after %v waiting for %s", brokers.RecoveryLimit, what)
		}
	}
}

// awaitBinding waits until a deleted queue is bound again. Messages that are published before then can be lost.
func (s *site) awaitBinding(queue string) {
	s.Helper()
	type binding struct{ Source string }
	bypass := s.topic + ".group.unrouted.m"
	s.keepTrying("the binding of "+queue, func() bool {
		var bindings []binding
		path := fmt.Sprintf("queues/%s/%s/bindings", s.vhost(), queue)
		require.NoError(s, json.Unmarshal(s.manage(http.MethodGet, path, noBody), &bindings))
		return slices.ContainsFunc(bindings, func(b binding) bool { return b.Source != amqp.DefaultExchange && b.Source != bypass })
	})
}
