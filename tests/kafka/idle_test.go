package kafka_test

import (
	"context"
	"encoding/binary"
	"net"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// wiretap is a dialer that counts the requests on its connections.
type wiretap struct {
	mu        sync.Mutex
	requests  int
	fetches   int
	closes    int
	syncs     int         // one for each rebalance
	longPolls []time.Time // when each of them expires

	polledPartition int32 // the first of the latest long poll
}

func (w *wiretap) Dial(network, address string) (net.Conn, error) {
	conn, err := net.Dial(network, address)
	if err != nil {
		return nil, err
	}
	return tappedConn{conn, w}, nil
}

func (w *wiretap) option() kgo.Opt {
	return kgo.Dialer(func(_ context.Context, network, address string) (net.Conn, error) { return w.Dial(network, address) })
}

func (w *wiretap) counts() (requests, fetches int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.requests, w.fetches
}

// awaitLongPolls waits for n of them, and returns when the oldest of the latest n expires.
func (w *wiretap) awaitLongPolls(t testing.TB, n int) (expiry time.Time) {
	t.Helper()
	require.Eventually(t, func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		if len(w.longPolls) < n {
			return false
		}
		expiry = w.longPolls[len(w.longPolls)-n]
		return true
	}, patience, 10*time.Millisecond, "the subscriber does not long-poll")
	return expiry
}

type tappedConn struct {
	net.Conn
	tap *wiretap
}

// Write relies on both clients writing one whole request per call.
func (c tappedConn) Write(frame []byte) (int, error) {
	const keyAt, versionAt, clientIDAt = 4, 6, 12
	c.tap.mu.Lock()
	c.tap.requests++
	if binary.BigEndian.Uint16(frame[keyAt:]) == uint16(kmsg.SyncGroup) {
		c.tap.syncs++
	}
	if binary.BigEndian.Uint16(frame[keyAt:]) == uint16(kmsg.Fetch) {
		c.tap.fetches++
		fetch := kmsg.FetchRequest{Version: int16(binary.BigEndian.Uint16(frame[versionAt:]))}
		body := frame[clientIDAt+2+binary.BigEndian.Uint16(frame[clientIDAt:]):]
		if fetch.IsFlexible() {
			body = body[1:] // The header has no tags.
		}
		if fetch.ReadFrom(body) == nil && fetch.MaxWaitMillis > 1000 && len(fetch.Topics) > 0 {
			c.tap.polledPartition = fetch.Topics[0].Partitions[0].Partition
			c.tap.longPolls = append(c.tap.longPolls, time.Now().Add(time.Duration(fetch.MaxWaitMillis)*time.Millisecond))
		}
	}
	c.tap.mu.Unlock()
	return c.Conn.Write(frame)
}

func (c tappedConn) Close() error {
	c.tap.mu.Lock()
	c.tap.closes++
	c.tap.mu.Unlock()
	return c.Conn.Close()
}

func tapped(config kafkashard.Config) (kafkashard.Config, *wiretap) {
	tap := &wiretap{}
	config.Options = append([]kgo.Opt{tap.option()}, config.Options...)
	return config, tap
}

// produceTo writes a record to each of the partitions.
func produceTo(t *testing.T, config kafkashard.Config, topic string, partitions ...int32) {
	t.Helper()
	var records []*kgo.Record
	for _, partition := range partitions {
		records = append(records, &kgo.Record{Partition: partition, Value: []byte("1")})
	}
	produce(t, config, topic, records...)
}

func TestIdleSubscriberStopsFetchingUntilARecordArrives(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.TransactionalID = unique("id") // The partition ends with a marker, and the others have never had a record.
	pub := publisher(t, config)
	require.NoError(t, pub.Publish(topic, event("a", "1")))
	reading, tap := tapped(config)
	messages := subscribe(t, reading, topic)
	take(t, messages, 1)

	// If the first record was slow to arrive, a long poll has already come and gone. So wait for one that lasts.
	require.Eventually(t, func() bool {
		_, before := tap.counts()
		time.Sleep(time.Second)
		_, after := tap.counts()
		return after-before <= 1
	}, patience, 10*time.Millisecond, "only the client's next fetch may queue behind the long poll")
	expiry := tap.awaitLongPolls(t, 1)

	require.NoError(t, pub.Publish(topic, event("a", "2")))
	require.Equal(t, []string{"2"}, payloads(take(t, messages, 1)))
	require.True(t, time.Now().Before(expiry), "the record has waited for the end of the long poll")
}

func TestLongPollDoesNotDelayATakenOverPartition(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.Shards = 2
	leaving := subscriber(t, config)
	others, err := leaving.Subscribe(t.Context(), topic)
	require.NoError(t, err)
	produceTo(t, config, topic, 0, 1)
	take(t, others, 2)
	reading, tap := tapped(config)
	messages := subscribe(t, reading, topic)
	expiry := tap.awaitLongPolls(t, 1)

	require.NoError(t, leaving.Close())
	tap.mu.Lock()
	uncovered := 1 - tap.polledPartition
	tap.mu.Unlock()
	produceTo(t, config, topic, uncovered)
	take(t, messages, 1)
	require.True(t, time.Now().Before(expiry), "the record has waited for the end of the long poll")
}

func TestRebalanceBreaksNoConnectionOfAnIdleMember(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.Shards = 1
	config.Options = append(config.Options, kgo.HeartbeatInterval(200*time.Millisecond))
	reading, tap := tapped(config)
	subscribe(t, reading, topic)
	tap.awaitLongPolls(t, 1)
	counts := func() (syncs, closes, longPolls int) {
		tap.mu.Lock()
		defer tap.mu.Unlock()
		return tap.syncs, tap.closes, len(tap.longPolls)
	}
	// If the committed offsets were late, they restart the first long poll. So wait for one that lasts.
	require.Eventually(t, func() bool {
		_, before := tap.counts()
		time.Sleep(2 * time.Second)
		_, after := tap.counts()
		return after == before
	}, patience, 10*time.Millisecond)
	syncsBefore, closesBefore, _ := counts()

	subscribe(t, config, topic) // It stands by, since the topic has one partition.
	wait.Until(t, "the rebalance", func() bool { syncs, _, _ := counts(); return syncs > syncsBefore })
	_, _, longPolls := counts()
	tap.awaitLongPolls(t, longPolls+1)
	_, closes, _ := counts()
	require.Equal(t, closesBefore, closes, "the rebalance has closed a connection")
}

func TestLongPollDoesNotDelayAPartitionWithANewLeader(t *testing.T) {
	t.Parallel()
	cluster, err := kfake.NewCluster(kfake.NumBrokers(2))
	require.NoError(t, err)
	t.Cleanup(cluster.Close)
	require.NoError(t, cluster.CreateTopic("orders", 2, nil))
	for partition := range int32(2) {
		require.NoError(t, cluster.MoveTopicPartition("orders", partition, partition))
	}
	config := configFor(cluster.ListenAddrs())
	config.Shards = 2
	reading, tap := tapped(config)
	messages := subscribe(t, reading, "orders")
	expiry := tap.awaitLongPolls(t, 2)

	require.NoError(t, cluster.MoveTopicPartition("orders", 0, 1))
	produceTo(t, config, "orders", 0)
	take(t, messages, 1)
	require.True(t, time.Now().Before(expiry), "the record has waited for the end of the long poll")
}

func TestIdleSubscriberNoticesAddedPartitions(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	reading, tap := tapped(config)
	r := brokers.ReadAhead(t, subscriber(t, reading), topic, brokers.DefaultWindow)
	tap.awaitLongPolls(t, 1)
	require.NoError(t, clusterAdmin(t, config).CreatePartitions(topic, 5, nil, false))
	r.AwaitWarning("had 4 partitions and has 5 now")
	config.Shards = 5
	produceTo(t, config, topic, 4)
	r.WantPayloadsFromTo(1, 1)
}

func TestNoLongPollWhereItCouldDelayAnotherBroker(t *testing.T) {
	t.Parallel()
	for name, option := range map[string]kgo.Opt{"Rack": kgo.Rack("a"), "MaxConcurrentFetches": kgo.MaxConcurrentFetches(1)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config, tap := tapped(configFor(fake(t).ListenAddrs()))
			config.Options = append(config.Options, option)
			subscribe(t, config, "orders")
			require.Eventually(t, func() bool {
				_, fetches := tap.counts()
				return fetches > 20 // That takes twice the time after which a broker counts as quiet.
			}, patience, 50*time.Millisecond)
			tap.mu.Lock()
			defer tap.mu.Unlock()
			require.Empty(t, tap.longPolls)
		})
	}
}

// BenchmarkIdleRequests counts for a minute the requests of idle clients that read the same five topics with
// default settings, and then times single records from before their publish to their delivery.
func BenchmarkIdleRequests(b *testing.B) {
	const settling, window = 15 * time.Second, time.Minute
	config := config(b)
	config.Options, config.Shards = nil, 12
	topics := make([]string, 5)
	pub := publisher(b, config)
	for i := range topics {
		topics[i] = unique("topic" + strconv.Itoa(i))
		require.NoError(b, pub.Publish(topics[i], event("a", "first")))
	}
	clients := idleClients(b, config, topics)
	for _, client := range clients {
		for range topics {
			<-client.arrivals
		}
	}
	time.Sleep(settling)

	rates := map[string]float64{}
	for _, client := range clients {
		requests, _ := client.tap.counts()
		rates[client.name] = -float64(requests) / window.Seconds()
	}
	time.Sleep(window)
	for _, client := range clients {
		requests, _ := client.tap.counts()
		rates[client.name] += float64(requests) / window.Seconds()
		b.ReportMetric(rates[client.name], client.name+"-requests/s")
	}
	b.ReportMetric(rates["kafkashard"]/rates["franz-go"], "kafkashard/franz-go")
	b.ReportMetric(rates["adapter"]/rates["watermill-kafka"], "adapter/watermill-kafka")

	latencies := map[string][]time.Duration{}
	for _, topic := range slices.Repeat(topics, 10) {
		time.Sleep(time.Second) // Each topic is idle again when its turn comes.
		began := time.Now()
		require.NoError(b, pub.Publish(topic, event("a", "next")))
		for _, client := range clients {
			latencies[client.name] = append(latencies[client.name], (<-client.arrivals).Sub(began))
		}
	}
	median := func(name string) float64 {
		slices.Sort(latencies[name])
		return float64(latencies[name][len(latencies[name])/2])
	}
	b.ReportMetric(median("kafkashard")/median("short-polls"), "latency/short-polls")
	b.ReportMetric(0, "ns/op")
}

type idleClient struct {
	name     string
	tap      *wiretap
	arrivals chan time.Time
}

func idleClients(b *testing.B, config kafkashard.Config, topics []string) []idleClient {
	var clients []idleClient
	var reading sync.WaitGroup
	b.Cleanup(reading.Wait)
	add := func(name string) idleClient {
		clients = append(clients, idleClient{name, &wiretap{}, make(chan time.Time, 2*len(topics))})
		return clients[len(clients)-1]
	}
	read := func(client idleClient, subscriber message.Subscriber) {
		for _, topic := range topics {
			messages, err := subscriber.Subscribe(b.Context(), topic)
			require.NoError(b, err)
			reading.Go(func() {
				for msg := range messages {
					client.arrivals <- time.Now()
					msg.Ack()
				}
			})
		}
	}
	stock := func(client idleClient) kafka.SubscriberConfig {
		stock := kafkashard.SubscriberConfig(config.Brokers, unique(client.name))
		stock.OverwriteSaramaConfig.Net.Proxy.Enable, stock.OverwriteSaramaConfig.Net.Proxy.Dialer = true, client.tap
		return stock
	}

	client := add("kafkashard")
	config.Options = []kgo.Opt{client.tap.option()}
	read(client, subscriber(b, config))
	client = add("short-polls")
	config.Group, config.Options = unique(client.name), []kgo.Opt{client.tap.option(), kgo.Rack("no long polls")}
	read(client, subscriber(b, config))
	client = add("adapter")
	read(client, brokers.Open(kafkashard.NewWatermillSubscriber(stock(client), kafkashard.WatermillOptions{}, nil))(b))
	client = add("watermill-kafka")
	read(client, brokers.Open(kafka.NewSubscriber(stock(client), watermill.NopLogger{}))(b))

	client = add("franz-go")
	plain, err := kgo.NewClient(kgo.SeedBrokers(config.Brokers...), kgo.ConsumerGroup(unique("plain")),
		kgo.ConsumeTopics(topics...), client.tap.option())
	require.NoError(b, err)
	b.Cleanup(plain.Close)
	reading.Go(func() {
		for b.Context().Err() == nil {
			plain.PollFetches(b.Context()).EachRecord(func(*kgo.Record) { client.arrivals <- time.Now() })
		}
	})
	return clients
}
