package recipes

import (
	"context"
	"crypto/rand"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

// shards is enough to separate entities, and cheaper to create than the default.
const shards = 2

// testBroker is one test's part of a broker. The zero value stands for sqlshard in the service's own schema.
type testBroker struct {
	url    string
	prefix string // of topics and consumer groups
}

func rabbitMQ(t *testing.T) testBroker {
	t.Helper()
	virtualHost := "recipes-" + rand.Text()
	api := testdb.Server(t, "TEST_AMQP4_MANAGEMENT_URL") + "/api/vhosts/" + virtualHost
	call := func(method string) {
		request := testdb.Must(http.NewRequestWithContext(context.WithoutCancel(t.Context()), method, api, nil))(t)
		response := testdb.Must(http.DefaultClient.Do(request))(t)
		require.NoError(t, response.Body.Close())
		require.Less(t, response.StatusCode, http.StatusMultipleChoices, "%s of a virtual host", method)
	}
	call(http.MethodPut)
	t.Cleanup(func() { call(http.MethodDelete) })
	return testBroker{url: strings.TrimSuffix(testdb.Server(t, "TEST_AMQP4_URL"), "/") + "/" + virtualHost}
}

func kafka(t *testing.T) testBroker {
	t.Helper()
	return testBroker{url: "kafka://" + testdb.Server(t, "TEST_KAFKA_BROKERS"), prefix: "recipes-" + rand.Text() + "."}
}

// openClients connects as a consumer group. As in the README, the publisher refuses a message without an order_id.
func (s *service) openClients(group string) (*duplicatingPublisher, *prefixingSubscriber) {
	s.Helper()
	publisher := &duplicatingPublisher{prefix: s.broker.prefix, traffic: s.traffic}
	subscriber := &prefixingSubscriber{prefix: s.broker.prefix}
	if s.broker.url == "" {
		config := sqlshard.Config{
			DB: s.database.Open(s), Group: group, Key: orderID, Shards: shards, PollInterval: 20 * time.Millisecond,
		}
		config.DB.SetMaxOpenConns(20) // Each subscribed shard can take a connection.
		publisher.shardPublisher = testdb.Must(sqlshard.NewPublisher(config, s.log))(s)
		subscriber.shardSubscriber = testdb.Must(sqlshard.NewSubscriber(config, s.log))(s)
	} else {
		var err error
		config := broker.Config{Group: s.broker.prefix + group, Key: orderID, Shards: shards}
		publisher.shardPublisher, subscriber.shardSubscriber, err = broker.Open(s.broker.url, config, s.log)
		require.NoError(s, err)
	}
	s.Cleanup(func() { _, _ = publisher.Close(), subscriber.Close() })
	return publisher, subscriber
}

// forGroup returns a subscriber for a further consumer group.
func (s *service) forGroup(group string) message.Subscriber {
	s.Helper()
	_, subscriber := s.openClients(group)
	return subscriber
}

type shardSubscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// prefixingSubscriber lets recipes use their own topic names on a Kafka that tests share.
type prefixingSubscriber struct {
	shardSubscriber
	prefix string
}

func (s *prefixingSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	return s.shardSubscriber.Subscribe(ctx, s.prefix+topic)
}

func (s *prefixingSubscriber) SubscribeInitialize(topic string) error {
	return s.shardSubscriber.SubscribeInitialize(s.prefix + topic)
}

func (s *prefixingSubscriber) InitializePoisonTopic(topic string) error {
	if ours, ok := s.shardSubscriber.(*broker.Subscriber); ok {
		return ours.InitializePoisonTopic(s.prefix + topic)
	}
	return s.SubscribeInitialize(topic)
}

type shardPublisher interface {
	message.Publisher
	StampKey(topic string, msg *message.Message) error
}

// duplicatingPublisher sends every message twice, including outputs and timers, but not dead letters.
type duplicatingPublisher struct {
	shardPublisher
	prefix  string
	traffic *traffic
}

func (p *duplicatingPublisher) Publish(topic string, messages ...*message.Message) error {
	copies := 2
	if slices.ContainsFunc(messages, isDeadLetter) {
		copies = 1
	}
	for range copies {
		if err := p.shardPublisher.Publish(p.prefix+topic, messages...); err != nil {
			return err
		}
	}
	p.traffic.recordPublished(topic, messages, copies)
	return nil
}

func isDeadLetter(msg *message.Message) bool {
	return msg.Metadata.Get(watermillmw.ReasonForPoisonedKey) != ""
}

// traffic records what a service has published and handled, in the same way on every broker.
type traffic struct {
	mu        sync.Mutex
	published map[string][]publication // by topic
	handled   map[route]map[string]int // deliveries by UUID
	reasons   map[string]string        // of the dead letters, by UUID
}

type publication struct {
	uuid   string
	copies int
}

type route struct{ topic, handler string }

func newTraffic() *traffic {
	return &traffic{published: map[string][]publication{}, handled: map[route]map[string]int{}, reasons: map[string]string{}}
}

func (t *traffic) recordPublished(topic string, messages []*message.Message, copies int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, msg := range messages {
		t.published[topic] = append(t.published[topic], publication{msg.UUID, copies})
		if isDeadLetter(msg) {
			t.reasons[msg.UUID] = msg.Metadata.Get(watermillmw.ReasonForPoisonedKey)
		}
	}
}

// recordHandled is the outermost middleware, so it also sees duplicates and poisoned messages.
func (t *traffic) recordHandled(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		r := route{message.SubscribeTopicFromCtx(msg.Context()), message.HandlerNameFromCtx(msg.Context())}
		outputs, err := next(msg)
		if err != nil {
			return nil, err
		}
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.handled[r] == nil {
			t.handled[r] = map[string]int{}
		}
		t.handled[r][msg.UUID]++
		return outputs, nil
	}
}

// isHandled reports whether the handlers that have begun on topic, at least one, have finished all its messages.
func (t *traffic) isHandled(topic string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	hasHandler := false
	for r, handled := range t.handled {
		if r.topic != topic {
			continue
		}
		hasHandler = true
		sent := map[string]int{}
		for _, p := range t.published[topic] {
			if sent[p.uuid] += p.copies; sent[p.uuid] > handled[p.uuid] {
				return false
			}
		}
	}
	return hasHandler
}

func (t *traffic) countPublished(topic string) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.published[topic])
}

// deadLetters returns the reason for each poisoned message. Its duplicates do not count.
func (t *traffic) deadLetters() []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Sorted(maps.Values(t.reasons))
}
