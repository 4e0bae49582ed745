package poisoned_test

import (
	"context"
	"errors"
	"net"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/tlstest"
)

const day = 24 * time.Hour

var kafkaOnSarama = setUp{services.Kafka, watermillClients}

// configure changes a setting of the poison topic.
func (r *rig) configure(name, value string) {
	admin := r.admin()
	change := map[string]sarama.IncrementalAlterConfigsEntry{name: {Operation: sarama.IncrementalAlterConfigsOperationSet, Value: &value}}
	require.NoError(r, admin.IncrementalAlterConfig(sarama.TopicResource, r.poisonTopic, change, false))
	r.await("the setting", func() bool {
		resource := sarama.ConfigResource{Type: sarama.TopicResource, Name: r.poisonTopic, ConfigNames: []string{name}}
		results := testdb.Must(admin.DescribeConfigs([]*sarama.ConfigResource{&resource}, sarama.DescribeConfigsOptions{}))(r)
		return results[0].Configs[0].Value == value
	})
}

// poisonAt stores a dead letter with a timestamp.
func (r *rig) poisonAt(partition int32, uuid string, at time.Time) {
	record := &kgo.Record{Topic: r.poisonTopic, Partition: partition, Key: []byte(uuid), Timestamp: at, Headers: []kgo.RecordHeader{
		{Key: "_watermill_message_uuid", Value: []byte(uuid)}, {Key: envelope.PoisonedReason, Value: []byte("broken")},
	}}
	client := r.kafkaClient(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(r, client.ProduceSync(r.Context(), record).FirstErr())
}

func TestExpiryIsThatOfTheOldestWaitingDeadLetterUnderTheTopicsRetention(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		r.configure("retention.ms", "17280000000")
		now := time.Now()
		r.poisonAt(0, "discarded", now.Add(-150*day))
		r.poisonAt(0, "newer", now.Add(-day))
		r.poisonAt(1, "discarded", now.Add(-120*day))
		r.poisonAt(1, "oldest", now.Add(-120*day))
		r.poisonAt(1, "newest", now)
		require.Equal(r, 2, r.discard(withUUID("discarded")))

		in := r.startInstance()
		require.EqualValues(r, 3, in.firstCount())
		require.Equal(r, now.Add((200-120)*day).Unix(), in.gauge(expiryGauge))
	})
}

func TestUnlimitedRetentionHasACountButNoExpiry(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createAndPoison1234()
		r.configure("retention.ms", "-1")
		in := r.startInstance()
		require.EqualValues(r, 4, in.firstCount())
		require.EqualValues(r, absent, in.gauge(expiryGauge))
	})
}

func TestPoisonTopicThatIsCompactedAfterTheStartIsNotCounted(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createAndPoison1234()
		in := r.newInstance()
		require.NoError(r, in.subscriber.(*broker.Subscriber).InitializePoisonTopic(r.poisonTopic))
		r.configure("cleanup.policy", "compact,delete")
		in.start().awaitNoCount("compaction")
	})
}

func TestTransactionMarkersAreNotCountedAsDeadLetters(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		transactional := *r
		transactional.adjust = func(c *broker.Config) { c.Kafka = func(c *kafkashard.Config) { c.TransactionalID = r.topic } }
		old := transactional.startInstance()
		old.awaitNoCount("transactional")
		old.poisonEachCharacter("123")
		old.stop()
		r.await("the last marker", func() bool { return len(r.list(r.poisonTopic)) == 3 })
		require.Equal(r, 3, r.discard(nil))

		in := r.startInstance()
		require.Zero(r, in.firstCount())
		require.EqualValues(r, absent, in.gauge(expiryGauge))
	})
}

// wire dials for either kind of client, and watches its connections.
type wire struct {
	open     atomic.Int64
	progress atomic.Int64 // the requests that name a progress group
	franz    atomic.Int64 // the connections on which franz-go has introduced itself

	silences int64 // which of franz-go's connections gets no response, counted from 1
}

func (w *wire) adjust(c *broker.Config) {
	c.WatermillKafka = func(c *sarama.Config) { c.Net.Proxy.Enable, c.Net.Proxy.Dialer = true, w }
	c.Kafka = func(c *kafkashard.Config) {
		dial := func(_ context.Context, network, host string) (net.Conn, error) { return w.Dial(network, host) }
		c.Options = append(c.Options, kgo.Dialer(dial))
	}
}

func (w *wire) Dial(network, host string) (net.Conn, error) {
	conn, err := net.Dial(network, host)
	if err != nil {
		return nil, err
	}
	w.open.Add(1)
	return &watchedConn{Conn: conn, wire: w}, nil
}

type watchedConn struct {
	net.Conn
	wire              *wire
	isSilent          atomic.Bool
	greeting, closing sync.Once
}

func (c *watchedConn) Write(request []byte) (int, error) {
	if strings.Contains(string(request), "kgo") {
		c.greeting.Do(func() { c.isSilent.Store(c.wire.franz.Add(1) == c.wire.silences) })
	}
	if c.isSilent.Load() {
		return len(request), nil
	}
	if strings.Contains(string(request), ".poisoned") {
		c.wire.progress.Add(1)
	}
	return c.Conn.Write(request)
}

// SetReadDeadline lets a silent connection wait for ever, unless the client interrupts its read with a past deadline.
func (c *watchedConn) SetReadDeadline(deadline time.Time) error {
	if c.isSilent.Load() && time.Until(deadline) > 0 {
		return nil
	}
	return c.Conn.SetReadDeadline(deadline)
}

func (c *watchedConn) Close() error {
	c.closing.Do(func() { c.wire.open.Add(-1) })
	return c.Conn.Close()
}

func TestServiceWithoutMetersDoesNotAskForDeadLetters(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createAndPoison1234()
		unmetered, metered := &wire{}, &wire{}
		r.adjust = unmetered.adjust
		in := r.newInstance()
		in.addFailureHandling()
		in.addFailureHandling(telemetry.Report(nil, nil), middleware.ExceptHandlers("reserve"))
		in.router.AddConsumerHandler("reserve", r.topic, in.subscriber, doNothing)
		routers.Run(r, in.router)
		r.await("the subscription", func() bool { return in.ready() == nil })

		r.adjust = metered.adjust
		require.EqualValues(r, 4, r.startInstance().firstCount())
		require.Positive(r, metered.progress.Load())
		require.Zero(r, unmetered.progress.Load())
	})
}

// A Router whose context ends does not close its subscribers.
func TestCountLeavesNoConnectionAfterTheLastSubscription(t *testing.T) {
	on(t, []setUp{kafkaOnSarama}, func(r *rig) {
		r.createAndPoison1234()
		w := &wire{}
		r.adjust = w.adjust
		in := r.newInstance()
		in.addFailureHandling(in.report())
		ctx, cancel := context.WithCancel(r.Context())
		testdb.Must(in.subscriber.Subscribe(ctx, r.topic))(r)
		require.EqualValues(r, 4, in.firstCount())

		cancel()
		require.NoError(r, in.publisher.Close())
		r.await("all connections to close", func() bool { return w.open.Load() == 0 })
	})
}

// Hosted brokers limit logins. Under sarama, only the count uses franz-go.
func TestCountKeepsItsConnections(t *testing.T) {
	skipUnlessLong(t)
	on(t, []setUp{kafkaOnSarama}, func(r *rig) {
		r.createAndPoison1234()
		w := &wire{}
		watched := *r
		watched.adjust = w.adjust
		in := watched.startInstance()
		require.EqualValues(r, 4, in.firstCount())
		for want := int64(5); want <= 6; want++ {
			r.poisonEachCharacter("x")
			r.await("the next count", func() bool { return in.gauge(countGauge) == want })
		}
		require.Contains(r, []int64{1, 2}, w.franz.Load(), "one to the seed address, and one to the broker that the cluster lists")
	})
}

// Under sarama, only the count uses franz-go. A cancelled request must not wait for the handshake of a new connection.
func TestCloseDoesNotWaitForACountThatKafkaIgnores(t *testing.T) {
	on(t, []setUp{kafkaOnSarama}, func(r *rig) {
		r.createAndPoison1234()
		for _, connection := range []int64{1, 2} {
			w := &wire{silences: connection}
			r.adjust = w.adjust
			in := r.newInstance()
			in.addFailureHandling(in.report())
			testdb.Must(in.subscriber.Subscribe(r.Context(), r.topic))(r)
			r.await("the ignored connection", func() bool { return w.franz.Load() >= connection })
			r.await("the subscription", func() bool { return in.ready() == nil })

			closed := make(chan error, 1)
			go func() { closed <- errors.Join(in.subscriber.Close(), in.publisher.Close()) }()
			require.NoError(r, wait.Receive(r, "Close", closed))
			r.await("all connections to close", func() bool { return w.open.Load() == 0 })
		}
	})
}

// They may have been repaired with other tools, so their expiry is no error.
func TestExpiryOfWaitingDeadLettersIsLoggedAsInformation(t *testing.T) {
	skipUnlessLong(t)
	on(t, []setUp{kafka}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		r.poisonEachCharacter("1234567")
		require.Equal(r, 2, r.discard(withUUIDs("2", "6")))
		in := r.startInstance()
		require.EqualValues(r, 5, in.firstCount())

		const end = -1
		require.NoError(r, r.admin().DeleteRecords(r.poisonTopic, map[int32]int64{0: end, 1: end}))
		r.await("the next count", func() bool { return in.gauge(countGauge) == 0 })
		require.EqualValues(r, absent, in.gauge(expiryGauge))
		require.Contains(r, in.log.String(), `level=INFO msg="Kafka has deleted 5 dead letters`)
		require.NotContains(r, in.log.String(), "level=ERROR")
	})
}

func TestCountNeedsOneOptionalPermission(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	services.Value(t, services.Kafka) // Start a second Kafka only where the tests run with one.
	server := services.NewInstance(t, services.SecuredKafka)
	_, params := tlstest.Mutual(t)
	params.Set("tls", "true")
	params.Set("auth_mechanism", "scram-sha-512")
	for _, s := range []setUp{kafka, kafkaOnSarama} {
		r := (&rig{TB: t, setUp: s, topic: "orders-" + s.clients}).service("stock", "kafka://"+server.Value())
		r.createAndPoison1234()
		r.configure("retention.ms", "86400000")
		require.Equal(t, 1, r.discard(withUUID("2")))
		grant := r.kafkaUser(s.clients)
		address := url.URL{
			Scheme: "kafka", User: url.UserPassword(s.clients, password), Host: server.Variables()[1].Value, RawQuery: params.Encode(),
		}
		r.url = address.String()
		grant(sarama.AclOperationRead, sarama.AclResourceTopic, r.topic)
		grant(sarama.AclOperationRead, sarama.AclResourceGroup, r.group)
		grant(sarama.AclOperationWrite, sarama.AclResourceTopic, r.poisonTopic)
		grant(sarama.AclOperationDescribeConfigs, sarama.AclResourceTopic, r.poisonTopic)
		in := r.startInstance()
		in.awaitNoCount(`Describe permission on group ."` + r.group + `\.poisoned`)
		r.await("the subscription", func() bool { return in.ready() == nil })
		require.NotContains(t, in.log.String(), "level=ERROR")
		in.stop()

		grant(sarama.AclOperationDescribe, sarama.AclResourceGroup, r.group+".poisoned")
		in = r.startInstance()
		require.EqualValues(t, 3, in.firstCount())
		require.Greater(t, in.gauge(expiryGauge), time.Now().Unix())
		in.stop()
	}
}
