package broker_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	// stallTime exceeds the time after which a standstill is reported, on both brokers.
	stallTime = 170 * time.Second

	logsStall, logsLoss = "Shard is not read", "lost-messages.md"
)

// site is a topic with two shards, its producer, and the instances of one consumer group.
type site struct {
	*testing.T
	server     server        // as the producer reaches it
	serviceURL string        // as the instances reach it
	management string        // RabbitMQ's API
	service    services.Name // which RabbitMQ, under onRabbitMQ

	topic    string
	config   broker.Config
	producer *broker.Publisher
	log      *serviceLog

	handle   func(*message.Message) // It runs before the ack, and may be nil.
	mu       sync.Mutex
	received []string
}

// newSite gives a site on RabbitMQ a virtual host of its own.
func newSite(t *testing.T, s server) *site {
	t.Helper()
	if hosts, isKafka := strings.CutPrefix(s.url, "kafka://"); isKafka {
		site := newSiteWithoutCleanup(t, s)
		t.Cleanup(func() { deleteKafkaTopics(t, hosts, site.topic, site.topic+".poison") })
		return site
	}
	variable := "TEST_AMQP_MANAGEMENT_URL"
	if s.url == services.Value(t, services.AMQP4) {
		variable = "TEST_AMQP4_MANAGEMENT_URL"
	}
	return newSiteOnRabbitMQ(t, s, need.Variable(t, variable))
}

func newSiteOnRabbitMQ(t *testing.T, s server, management string) *site {
	t.Helper()
	site := newSiteWithoutCleanup(t, s)
	site.management = management
	site.server.url = strings.TrimSuffix(s.url, "/") + "/" + site.topic + "?heartbeat=60"
	site.serviceURL = site.server.url
	site.manage(http.MethodPut, "vhosts/"+site.topic, noBody)
	t.Cleanup(func() { site.manage(http.MethodDelete, "vhosts/"+site.topic, noBody) })
	return site
}

func newSiteWithoutCleanup(t *testing.T, s server) *site {
	topic := "orders" + strings.ToLower(rand.Text()[:8])
	return &site{
		T: t, server: s, serviceURL: s.url, topic: topic, log: &serviceLog{Recorder: logs.NewRecorder()},
		config: broker.Config{Shards: 2, Group: topic + "-stock"},
	}
}

// onRabbitMQ runs a test with both kinds of client on RabbitMQ 4, and with TEST_LONG also on RabbitMQ 3.
func onRabbitMQ(t *testing.T, test func(s *site)) {
	t.Helper()
	names := []services.Name{services.AMQP4}
	if need.Long() {
		names = append(names, services.AMQP)
	}
	for _, name := range names {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				s := newSite(t, server{url: services.Value(t, name), watermill: watermill})
				s.service = name
				test(s)
			})
		})
	}
}

func onKafka(t *testing.T, test func(s *site)) {
	t.Helper()
	withEachClient(t, func(t *testing.T, watermill bool) { test(newSite(t, server{url: kafkaURL(t), watermill: watermill})) })
}

func skipUnlessLong(t *testing.T) {
	t.Helper()
	if !need.Long() {
		t.Skip("it waits for minutes: set TEST_LONG=1")
	}
}

func (s *site) isKafka() bool { return strings.HasPrefix(s.server.url, "kafka://") }

// declare creates the topic and the consumer group, as a starting producer does.
func (s *site) declare() *site {
	s.Helper()
	config := s.config
	config.Group, config.Topics = "", map[string][]string{s.topic: {s.config.Group}}
	s.producer, _ = openClients(s, s.server, config)
	return s
}

// publish sends one event for each of n entities, and returns their UUIDs.
func (s *site) publish(n int) (uuids []string) {
	s.Helper()
	events := make([]*message.Message, n)
	for i := range events {
		events[i] = event(fmt.Sprint("order-", i), watermill.NewUUID())
		uuids = append(uuids, events[i].UUID)
	}
	require.NoError(s, s.producer.Publish(s.topic, events...))
	return uuids
}

// traffic publishes until the test ends. A fault can make a publish fail.
func (s *site) traffic(interval time.Duration) {
	producer := s.producer
	s.Cleanup(async.Background(s.Context(), func(ctx context.Context) {
		for async.Pause(ctx, interval) {
			_ = producer.Publish(s.topic, event(watermill.NewUUID(), watermill.NewUUID()))
		}
	}))
}

// blockHandlers lets no handler return until its message's context or the test ends.
func (s *site) blockHandlers() {
	s.handle = func(msg *message.Message) {
		select {
		case <-msg.Context().Done():
		case <-s.Context().Done():
		}
	}
}

// instance is one process of a service.
type instance struct {
	subscriber message.Subscriber
	watched    *prefetch.Subscriptions
	hasPaged   atomic.Bool // It has had a stall or a loss.
}

// start adds an instance that acks all messages.
func (s *site) start() *instance {
	s.Helper()
	_, subscriber := openWithLogger(s, server{url: s.serviceURL, watermill: s.server.watermill}, s.config, s.log)
	return s.read(subscriber)
}

func (s *site) read(subscriber message.Subscriber) *instance {
	s.Helper()
	in := &instance{subscriber: subscriber, watched: prefetch.SubscriptionsOf(subscriber)}
	messages := testdb.Must(subscriber.Subscribe(context.WithoutCancel(s.Context()), s.topic))(s)
	var running sync.WaitGroup
	running.Go(func() {
		for msg := range messages {
			s.mu.Lock()
			s.received = append(s.received, msg.UUID)
			s.mu.Unlock()
			running.Go(func() {
				if s.handle != nil {
					s.handle(msg)
				}
				msg.Ack()
			})
		}
	})
	running.Go(func() {
		for async.Pause(s.Context(), time.Second) {
			if p := in.problems(); p.IsStalled || p.HasLoss {
				in.hasPaged.Store(true)
			}
		}
	})
	s.Cleanup(func() {
		assert.NoError(s, subscriber.Close())
		running.Wait()
	})
	return in
}

// problems returns what the gauges of the instance's only subscription show.
func (in *instance) problems() prefetch.Problems {
	for _, p := range in.watched.Problems() {
		return p
	}
	return prefetch.Problems{}
}

func (in *instance) isReady() bool   { return !in.problems().IsUnready }
func (in *instance) isUnready() bool { return in.problems().IsUnready }
func (in *instance) isStalled() bool { return in.problems().IsStalled }
func (in *instance) isFlowing() bool { return !in.problems().IsStalled }
func (in *instance) hasLoss() bool   { return in.problems().HasLoss }

// await gives up only well after a standstill would have been reported.
func (s *site) await(what string, hasHappened func() bool) {
	s.Helper()
	for began := time.Now(); !hasHappened(); time.Sleep(50 * time.Millisecond) {
		if time.Since(began) > 2*stallTime {
			s.Fatalf("waited in vain for %s; the log ends with %s", what, s.log)
		}
	}
}

func (s *site) receivedSoFar() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]string(nil), s.received...)
}

func (s *site) awaitReceived(n int) {
	s.Helper()
	s.await(fmt.Sprint(n, " messages"), func() bool { return len(s.receivedSoFar()) >= n })
}

// awaitShards waits until the instances are ready, and together have that many of the topic's shards.
func (s *site) awaitShards(want int64, instances ...*instance) {
	s.Helper()
	s.await(fmt.Sprint(want, " shards"), func() bool {
		var sum int64
		for _, in := range instances {
			p := in.problems()
			if p.IsUnready || p.AllShards != int64(s.config.Shards) {
				return false
			}
			sum += p.OwnShards
		}
		return sum == want
	})
}

// requireStall waits for a stall, and checks that the log names its cause.
func (s *site) requireStall(in *instance, cause string) {
	s.Helper()
	s.await("a stall", in.isStalled)
	s.await("its log line", func() bool { return len(s.log.linesWith(logsStall)) > 0 })
	for _, line := range s.log.linesWith(logsStall) {
		require.Contains(s, line, cause)
	}
	require.False(s, in.hasLoss())
}

// requireNoStallOrLossReported checks that neither a gauge nor the log has reported a stall or a loss.
func (s *site) requireNoStallOrLossReported(instances ...*instance) {
	s.Helper()
	for _, text := range []string{logsStall, logsLoss, "without notice"} {
		require.Empty(s, s.log.linesWith(text))
	}
	for _, in := range instances {
		require.False(s, in.hasPaged.Load() || in.isStalled() || in.hasLoss(), "the log ends with %s", s.log)
	}
}

// behindProxy lets later instances connect through a proxy.
func (s *site) behindProxy() *proxy.Proxy {
	address, newProxy := testdb.Must(url.Parse(s.serviceURL))(s), proxy.New
	if s.isKafka() {
		newProxy = proxy.NewKafka
	}
	network := newProxy(s, address.Host)
	address.Host = network.Address
	s.serviceURL = address.String()
	return network
}

func (s *site) kafka(options ...kgo.Opt) *kgo.Client {
	seeds := kgo.SeedBrokers(strings.Split(strings.TrimPrefix(s.server.url, "kafka://"), ",")...)
	client := testdb.Must(kgo.NewClient(append(options, seeds)...))(s)
	s.Cleanup(client.Close)
	return client
}

func (s *site) queue(shard int) string {
	return fmt.Sprintf("%s.%s.%03d", s.topic, s.config.Group, shard)
}

func (s *site) channel() *amqp.Channel {
	conn := testdb.Must(amqp.Dial(s.server.url))(s)
	s.Cleanup(func() { _ = conn.Close() }) // A fault may have closed it.
	return testdb.Must(conn.Channel())(s)
}

const noBody = ""

// manage calls RabbitMQ's management API.
func (s *site) manage(method, path, body string) {
	s.Helper()
	ctx := context.WithoutCancel(s.Context()) // Cleanups call it too.
	request := testdb.Must(http.NewRequestWithContext(ctx, method, s.management+"/api/"+path, strings.NewReader(body)))(s)
	request.Header.Set("Content-Type", "application/json")
	request.Close = true
	response, err := http.DefaultClient.Do(request)
	require.NoError(s, err)
	defer func() { _ = response.Body.Close() }()
	require.Less(s, response.StatusCode, http.StatusMultipleChoices, "%s %s: %s", method, path, testdb.Must(io.ReadAll(response.Body))(s))
}

// asUser lets later instances connect as a RabbitMQ user, whose permissions grant then sets.
func (s *site) asUser() (grant func(configure, write, read string)) {
	s.manage(http.MethodPut, "users/"+s.topic, `{"password":"test","tags":""}`)
	s.Cleanup(func() { s.manage(http.MethodDelete, "users/"+s.topic, noBody) })
	address := testdb.Must(url.Parse(s.serviceURL))(s)
	address.User = url.UserPassword(s.topic, "test")
	s.serviceURL = address.String()
	return func(configure, write, read string) {
		s.manage(http.MethodPut, "permissions/"+s.topic+"/"+s.topic,
			fmt.Sprintf(`{"configure":%q,"write":%q,"read":%q}`, configure, write, read))
	}
}
