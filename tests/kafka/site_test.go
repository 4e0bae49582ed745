package kafka_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"net"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// The names that a [site] uses.
const (
	siteTopic, sitePoison  = "orders", "poison"
	siteGroup, siteTransID = "stock", "stock-1"
	siteWriter, siteReader = "writer", "reader" // the users of publishers and subscribers
	siteAdmin              = "admin"
	sitePartitions         = 8
)

// clientKind is a kind of publisher, and of the subscriber that goes with it.
type clientKind string

const (
	franz         clientKind = "franz-go"
	onSarama      clientKind = "sarama"
	transactional clientKind = "transactional"

	// Before Kafka 4.0, a client adds each partition to its transaction with a request of its own.
	transactionalOn3 clientKind = "transactional-3.9"
)

func list[T any](values ...T) []T { return values }

var (
	bothClients   = list(franz, onSarama)
	transactions  = list(transactional, transactionalOn3)
	allPublishers = slices.Concat(bothClients, transactions)
)

// site is one broker of kfake, which a service's clients reach through a proxy. The test's own client bypasses that.
type site struct {
	*testing.T
	cluster *kfake.Cluster
	network *proxy.Proxy
	admin   *kgo.Client
	logger  watermill.LoggerAdapter

	direct    []kgo.Opt // for the test's own clients
	isSecured bool      // The broker enforces ACLs.
}

// newSite starts a broker that has siteTopic.
func newSite(t *testing.T, logger watermill.LoggerAdapter) *site {
	return (&site{T: t, logger: logger}).start(kfake.SeedTopics(sitePartitions, siteTopic))
}

func (s *site) start(options ...kfake.Opt) *site {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(s, err)
	address := listener.Addr().String()
	s.network = proxy.New(s, address)
	advertised, err := net.ResolveTCPAddr("tcp", s.network.Address)
	require.NoError(s, err)
	options = append(options, kfake.ListenFn(func(string, string) (net.Listener, error) {
		return misadvertised{listener, advertised}, nil
	}))
	s.direct = []kgo.Opt{
		kgo.SeedBrokers(address), kgo.MetadataMinAge(250 * time.Millisecond),
		kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return net.Dial("tcp", address) }),
	}
	if s.isSecured {
		options = append(options, kfake.EnableSASL(), kfake.EnableACLs(),
			kfake.Superuser("PLAIN", siteAdmin, "test"),
			kfake.User("PLAIN", siteWriter, "test"), kfake.User("PLAIN", siteReader, "test"))
		s.direct = append(s.direct, kgo.SASL(plain.Auth{User: siteAdmin, Pass: "test"}.AsMechanism()))
	}
	s.cluster = fake(s.T, options...)
	s.admin, err = kgo.NewClient(append(slices.Clip(s.direct), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.UnknownTopicRetries(-1))...)
	require.NoError(s, err)
	s.Cleanup(s.admin.Close)
	return s
}

// config has the defaults, but for a shorter PublishTimeout.
func (s *site) config(kind clientKind, user string) kafkashard.Config {
	config := kafkashard.Config{
		Brokers: []string{s.network.Address}, Group: siteGroup, Key: ordering.FromMetadata("entity"),
		PublishTimeout: 15 * time.Second,
	}
	if kind == transactional || kind == transactionalOn3 {
		config.TransactionalID = siteTransID
	}
	if kind == transactionalOn3 {
		config.Options = append(config.Options, kgo.MaxVersions(kversion.V3_9_0()))
	}
	if s.isSecured {
		config.Options = append(config.Options, kgo.SASL(plain.Auth{User: user, Pass: "test"}.AsMechanism()))
	}
	return config
}

func (s *site) logIn(settings *sarama.Config, user string) {
	login := &settings.Net.SASL
	login.Enable, login.User, login.Password = s.isSecured, user, "test"
}

// newPublisher repeats the constructor until it succeeds, as a platform restarts a service that fails to start.
func (s *site) newPublisher(kind clientKind) (publisher message.Publisher) {
	wait.Until(s, "a publisher to start", func() bool {
		var err error
		if kind == onSarama {
			config := kafkashard.PublisherConfig([]string{s.network.Address})
			s.logIn(config.OverwriteSaramaConfig, siteWriter)
			publisher, err = kafkashard.NewWatermillPublisher(config, ordering.FromMetadata("entity"), s.logger)
		} else {
			publisher, err = kafkashard.NewPublisher(s.config(kind, siteWriter), s.logger)
		}
		return err == nil
	})
	return publisher
}

func (s *site) newSubscriber(kind clientKind) (subscriber brokers.Subscriber) {
	var err error
	if kind == onSarama {
		config := kafkashard.SubscriberConfig([]string{s.network.Address}, siteGroup)
		config.InitializeTopicDetails = &sarama.TopicDetail{NumPartitions: sitePartitions, ReplicationFactor: 1}
		s.logIn(config.OverwriteSaramaConfig, siteReader)
		subscriber, err = kafkashard.NewWatermillSubscriber(config, kafkashard.WatermillOptions{}, s.logger)
	} else {
		subscriber, err = kafkashard.NewSubscriber(s.config(kind, siteReader), s.logger)
	}
	require.NoError(s, err)
	return subscriber
}

// fill stores that many records of that size in each partition of a topic, and returns their UUIDs.
func (s *site) fill(topic string, each, size int) (ids []string) {
	ctx, cancel := context.WithTimeout(s.Context(), wait.Limit())
	defer cancel()
	for range each {
		var records []*kgo.Record
		for number := range int32(len(s.cluster.PartitionInfos(topic))) {
			id := watermill.NewUUID()
			ids, records = append(ids, id), append(records, &kgo.Record{
				Topic: topic, Partition: number, Key: []byte(strconv.Itoa(int(number))), Value: noise(size),
				Headers: []kgo.RecordHeader{{Key: kafka.UUIDHeaderKey, Value: []byte(id)}},
			})
		}
		require.NoError(s, s.admin.ProduceSync(ctx, records...).FirstErr())
	}
	return ids
}

// noise returns bytes that do not compress.
func noise(size int) []byte {
	data := make([]byte, size)
	_, _ = rand.Read(data)
	return data
}

// stored returns the UUIDs of the records in siteTopic, without those of aborted transactions.
func (s *site) stored() (ids []string) {
	ends := map[int32]int64{}
	for _, partition := range s.cluster.PartitionInfos(siteTopic) {
		if partition.HighWatermark > 0 {
			ends[partition.Partition] = partition.HighWatermark
		}
	}
	reader, err := kgo.NewClient(append(slices.Clip(s.direct), kgo.ConsumeTopics(siteTopic), kgo.KeepControlRecords(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.FetchMaxWait(100*time.Millisecond))...)
	require.NoError(s, err)
	defer reader.Close()
	ctx, cancel := context.WithTimeout(s.Context(), wait.Limit())
	defer cancel()
	for len(ends) > 0 {
		require.NoError(s, ctx.Err(), "an open transaction may block these partitions: %v", ends)
		reader.PollFetches(ctx).EachRecord(func(r *kgo.Record) {
			if r.Offset+1 >= ends[r.Partition] {
				delete(ends, r.Partition)
			}
			for _, header := range r.Headers {
				if header.Key == kafka.UUIDHeaderKey {
					ids = append(ids, string(header.Value))
				}
			}
		})
	}
	return ids
}

// awaitShares waits until siteGroup is stable, and its members have those numbers of partitions, in ascending order.
func awaitShares(t *testing.T, cluster *kfake.Cluster, shares ...int) {
	t.Helper()
	wait.Until(t, "the consumer group to share its partitions", func() bool {
		group := cmp.Or(cluster.GroupInfo(siteGroup), &kfake.GroupInfo{})
		var found []int
		for _, member := range group.Members {
			found = append(found, member.NumAssigned())
		}
		slices.Sort(found)
		return group.State == "Stable" && slices.Equal(found, shares)
	})
}
