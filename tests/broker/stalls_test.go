package broker_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// firewall keeps clients from some addresses.
type firewall struct {
	through dialFunc

	mu      sync.Mutex
	blocked map[string]bool
	silent  []string
	open    map[net.Conn]string
}

func (f *firewall) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := f.through(ctx, network, address)
	if err != nil {
		return nil, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.blocked[address] {
		return nil, &net.OpError{Op: "dial", Net: network, Err: errors.Join(errors.New("no route to host"), conn.Close())}
	}
	f.open[conn] = address
	return filteredConn{conn, f, address}, nil
}

// filteredConn discards its requests while its address is silenced.
type filteredConn struct {
	net.Conn
	firewall *firewall
	address  string
}

func (c filteredConn) Write(request []byte) (int, error) {
	c.firewall.mu.Lock()
	isSilent := slices.Contains(c.firewall.silent, c.address)
	c.firewall.mu.Unlock()
	if isSilent {
		return len(request), nil
	}
	return c.Conn.Write(request)
}

// silence replaces the addresses that accept connections and never respond.
func (f *firewall) silence(addresses ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.silent = addresses
}

func (f *firewall) Dial(network, address string) (net.Conn, error) {
	return f.DialContext(context.Background(), network, address)
}

// block replaces the blocked addresses, and closes the connections to them.
func (f *firewall) block(addresses ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.blocked = map[string]bool{}
	for _, address := range addresses {
		f.blocked[address] = true
	}
	for conn, address := range f.open {
		if f.blocked[address] {
			_ = conn.Close() // The client may have closed it.
		}
	}
}

func (f *firewall) unblockAll() { f.block() }
func (f *firewall) endSilence() { f.silence() }

// fakeSite is on two simulated Kafka brokers. The one that does not coordinate the group leads partition 0.
type fakeSite struct {
	*site
	*firewall
	cluster *kfake.Cluster
	far     int32
}

func newFakeSite(t *testing.T, watermill bool, dial dialFunc, options ...kfake.Opt) fakeSite {
	services.SkipFakeInKafkaRow(t)
	cluster := testdb.Must(kfake.NewCluster(append(options, kfake.NumBrokers(2))...))(t)
	t.Cleanup(cluster.Close)
	s := fakeSite{
		site:     newSiteWithoutCleanup(t, server{url: "kafka://" + strings.Join(cluster.ListenAddrs(), ","), watermill: watermill}),
		firewall: &firewall{through: dial, open: map[net.Conn]string{}}, cluster: cluster,
	}
	s.config.Kafka = func(c *kafkashard.Config) { c.Options = append(c.Options, kgo.Dialer(s.DialContext)) }
	s.config.WatermillKafka = func(c *sarama.Config) { c.Net.Proxy.Enable, c.Net.Proxy.Dialer = true, s.firewall }
	s.declare()
	s.far = 1 - cluster.CoordinatorFor(s.config.Group)
	require.NoError(t, errors.Join(cluster.MoveTopicPartition(s.topic, 0, s.far), cluster.MoveTopicPartition(s.topic, 1, 1-s.far)))
	return s
}

// addKafkaOption configures this module's client in the instances that start later.
func (s fakeSite) addKafkaOption(option kgo.Opt) {
	earlier := s.config.Kafka
	s.config.Kafka = func(c *kafkashard.Config) {
		earlier(c)
		c.Options = append(c.Options, option)
	}
}

// inFakeTime runs this module's client on a simulated network and clock. Sarama cannot run there, because it waits for
// responses under a mutex.
func inFakeTime(t *testing.T, test func(s fakeSite)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		network := &kfake.VirtualNetwork{}
		s := newFakeSite(t, ownClients, network.DialContext, kfake.ListenFn(network.Listen), kfake.Ports(9092, 9093),
			kfake.BrokerConfigs(map[string]string{"transaction.max.timeout.ms": "3600000"}))
		// The client's periodic commit waits for a mutex while a join is retried, and that would stop the simulated clock.
		s.addKafkaOption(kgo.AutoCommitInterval(24 * time.Hour))
		test(s)
	})
}

// onBothKafkaClients is inFakeTime, and with TEST_LONG also runs sarama in real time.
func onBothKafkaClients(t *testing.T, test func(s fakeSite)) {
	t.Helper()
	t.Run("own", func(t *testing.T) {
		t.Parallel()
		inFakeTime(t, test)
	})
	t.Run("watermill", func(t *testing.T) {
		skipUnlessLong(t)
		t.Parallel()
		test(newFakeSite(t, watermillClients, new(net.Dialer).DialContext))
	})
}

func TestUnreachableKafkaLeaderIsAStallUntilItIsBack(t *testing.T) {
	t.Parallel()
	onBothKafkaClients(t, func(s fakeSite) {
		in := s.start()
		s.awaitShards(2, in)
		s.block(s.cluster.ListenAddrs()[s.far])
		s.requireStall(in, "partition 0: no broker responds")
		s.unblockAll()
		s.await("the end of the stall", in.isFlowing)
		s.publish(20)
		s.awaitReceived(20)
		require.Len(s, s.log.linesWith(logsStall), 1)
	})
}

// The other instances take its partitions, so it must not report them as stalled.
func TestInstanceThatReachesNoKafkaBrokerIsOnlyUnready(t *testing.T) {
	t.Parallel()
	onBothKafkaClients(t, func(s fakeSite) {
		in := s.start()
		s.awaitShards(2, in)
		s.block(s.cluster.ListenAddrs()...)
		s.await("the lost session", in.isUnready)
		time.Sleep(stallTime)
		require.True(s, in.isUnready())
		require.NotEmpty(s, s.log.linesWith("Can't read from Kafka"))
		s.unblockAll()
		s.awaitShards(2, in)
		time.Sleep(10 * time.Second) // No record arrives, and an error that is polled late must not make it unready.
		require.True(s, in.isReady())
		s.requireNoStallOrLossReported(in)
	})
}

// Two services run side by side, and only one's brokers go silent. The other's session is older, and gets no record.
func TestSaramaIsUnreadyOnlyWhileItsBrokersAreSilent(t *testing.T) {
	t.Parallel()
	start := func() (fakeSite, *instance) {
		const timeout = 3 * time.Second
		s := newFakeSite(t, watermillClients, new(net.Dialer).DialContext, kfake.GroupMinSessionTimeout(timeout))
		throughFirewall := s.config.WatermillKafka
		s.config.WatermillKafka = func(c *sarama.Config) {
			throughFirewall(c)
			c.Net.ReadTimeout, c.Consumer.Group.Session.Timeout, c.Consumer.Group.Heartbeat.Interval = timeout, timeout, timeout/10
			c.Metadata.Retry.Max = 1000 // Despite the short timeouts, sarama itself must not end the session.
		}
		in := s.start()
		t.Cleanup(func() { s.endSilence() })
		s.awaitShards(2, in)
		return s, in
	}
	healthy, _ := start()
	s, in := start()

	s.silence(s.cluster.ListenAddrs()...)
	s.await("the report of the silence", in.isUnready)
	s.await("its log line", func() bool { return len(s.log.linesWith("Can't read from Kafka")) > 0 })
	s.endSilence()
	s.publish(20)
	s.awaitReceived(20)
	s.awaitShards(2, in)
	require.Empty(t, healthy.log.linesWith("has not responded"))
}

// The other instances take its partitions, so it must not report them as stalled.
func TestSaramaWithSilentBrokersIsOnlyUnready(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s := newFakeSite(t, watermillClients, new(net.Dialer).DialContext)
	in := s.start()
	defer s.endSilence()
	s.awaitShards(2, in)
	s.silence(s.cluster.ListenAddrs()...)
	s.await("the report of the silence", in.isUnready)
	require.Never(t, in.isReady, 2*stallTime, time.Second)
	s.endSilence()
	s.awaitShards(2, in)
	s.requireNoStallOrLossReported(in)
}

// The coordinator responds, so the instance keeps the silent leader's partition.
func TestSaramaReportsASilentLeaderAsAStall(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s := newFakeSite(t, watermillClients, new(net.Dialer).DialContext)
	in := s.start()
	defer s.endSilence()
	s.awaitShards(2, in)
	s.publish(20)
	s.awaitReceived(20)
	s.silence(s.cluster.ListenAddrs()[s.far])
	s.requireStall(in, "partition 0: no broker responds")
	s.endSilence()
	s.await("the end of the stall", in.isFlowing)
}

func TestQuietWhileKafkaLeadersMoveAndHandlersBlock(t *testing.T) {
	t.Parallel()
	onBothKafkaClients(t, func(s fakeSite) {
		s.blockHandlers()
		in := s.start()
		s.awaitShards(2, in)
		for range 3 { // The simulated brokers report a truncation if a partition with records gets a new leader.
			s.cluster.ShufflePartitionLeaders()
			time.Sleep(stallTime / 3)
		}
		s.publish(20)
		s.awaitReceived(1)
		time.Sleep(stallTime)
		s.requireNoStallOrLossReported(in)
	})
}

func TestOpenKafkaTransactionIsAStallOnlyBeyondTheBrokersDefaultLimit(t *testing.T) {
	t.Parallel()
	inFakeTime(t, func(s fakeSite) {
		// Without it, the client fetches ten times a second while the transaction is open.
		s.addKafkaOption(kgo.FetchMaxWait(5 * time.Second))
		in := s.start()
		producer := s.kafka(kgo.Dialer(s.DialContext), kgo.TransactionalID("producer"), kgo.TransactionTimeout(time.Hour),
			kgo.RecordPartitioner(kgo.ManualPartitioner()))
		begin := func() {
			require.NoError(s, producer.BeginTransaction())
			require.NoError(s, producer.ProduceSync(s.Context(), &kgo.Record{Topic: s.topic, Partition: 1}).FirstErr())
		}
		begin()
		time.Sleep(15 * time.Minute)
		require.NoError(s, producer.EndTransaction(s.Context(), kgo.TryCommit))
		begin()
		time.Sleep(15 * time.Minute)
		s.requireNoStallOrLossReported(in)

		s.requireStall(in, "partition 1: its records wait behind an open transaction")
		require.True(s, in.isReady())
		require.NoError(s, producer.EndTransaction(s.Context(), kgo.TryAbort))
		s.await("the end of the stall", in.isFlowing)
	})
}

func TestRevokedRabbitMQPermissionsMakeAnInstanceUnready(t *testing.T) {
	t.Parallel()
	s := newSite(t, server{url: services.Value(t, services.AMQP4)})
	network, grant := s.behindProxy(), s.asUser()
	grant(".*", ".*", ".*")
	in := s.start()
	s.awaitShards(2, in)
	grant("^$", "^$", "^$")
	network.Cut() // The broker caches a channel's permissions for a minute.
	s.await("the refusal", func() bool { return len(s.log.linesWith("the RabbitMQ user needs")) > 0 })
	require.True(t, in.isUnready())
	grant(".*", ".*", ".*")
	s.awaitShards(2, in)
	s.requireNoStallOrLossReported(in)
}

// The instances have only the permissions that the manual names.
func TestIdleForeignConsumerOfAShardIsAStallUntilItCloses(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	onRabbitMQ(t, func(s *site) {
		own := fmt.Sprintf(`^%s(\.%s(\.|$)|$)`, s.topic, s.config.Group)
		s.asUser()(own, "^"+regexp.QuoteMeta(s.topic+"."+s.config.Group)+"([. ]|$)", own)
		foreign := s.declare().channel()
		require.NoError(s, foreign.Qos(1, 0, false))
		testdb.Must(foreign.Consume(s.queue(0), "", false, false, false, false, nil))(s)
		in := s.start()
		s.publish(40)
		s.requireStall(in, s.queue(0)+`": messages wait in it, and another consumer is the active one`)
		require.True(s, in.isReady())
		require.NoError(s, foreign.Close())
		s.awaitReceived(40)
		s.await("the end of the stall", in.isFlowing)
		require.Len(s, s.log.Errors(), 1)
	})
}

// The instance stays a member and keeps the shard, and its peer is ready.
func TestShardThatItsInstanceMayNotReadIsAStall(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s := newSite(t, server{url: services.Value(t, services.AMQP4)})
	peer := s.start()
	grant := s.asUser()
	grant(".*", ".*", `^(?!.*\.00[01]$)`)
	in := s.start()
	s.requireStall(in, "the RabbitMQ user needs read permission")
	s.awaitShards(1, peer)
	grant(".*", ".*", ".*")
	s.await("the end of the stall", in.isFlowing)
	s.awaitShards(2, in, peer)
}

func TestFaultsOfAQuorumQueue(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	node := services.NewInstance(t, services.AMQP4)
	newSite := func(t *testing.T, watermill bool) *site {
		return newSiteOnRabbitMQ(t, server{url: node.Value(), watermill: watermill}, node.Variables()[1].Value)
	}
	// eval runs Erlang in the broker, with Q bound to the queue of shard 0.
	eval := func(s *site, code string) {
		testdb.Must(node.Tool(s.Context(), "rabbitmqctl", "eval", fmt.Sprintf(
			`{ok, Q} = rabbit_amqqueue:lookup(rabbit_misc:r(<<%q>>, queue, <<%q>>)), %s`, s.topic, s.queue(0), code)))(s)
	}
	// giveUp does what the broker does to a new queue that has no leader after five seconds, and declares the queue again.
	giveUp := func(s *site) *instance {
		s.config.Shards = 1
		in := s.start()
		s.awaitShards(1, in)
		eval(s, `ok = ra:force_delete_server(quorum_queues, amqqueue:get_pid(Q)), ok = rabbit_amqqueue:internal_delete(Q, <<"test">>).`)
		s.declare()
		return in
	}
	t.Run("a forgotten consumer reads again, once and in order", func(t *testing.T) {
		t.Parallel()
		withEachClient(t, func(t *testing.T, watermill bool) {
			s := newSite(t, watermill)
			in := giveUp(s)
			began, published := time.Now(), s.publish(300)
			s.awaitReceived(300)
			t.Logf("all messages were read after %s", time.Since(began).Round(time.Second))
			published = append(published, s.publish(1)...)
			s.awaitReceived(301)
			require.Equal(t, published, s.receivedSoFar())
			require.Len(t, s.log.linesWith("without notice"), 1)
			require.Empty(t, s.log.linesWith(logsStall))
			require.False(t, in.isStalled())
		})
	})
	t.Run("a forgotten consumer of an empty queue starts again", func(t *testing.T) {
		t.Parallel()
		s := newSite(t, ownClients)
		giveUp(s)
		s.awaitConsumer(s.channel(), s.queue(0))
		require.Empty(t, s.log.linesWith(logsStall))
	})
	t.Run("a queue without a leader is a stall, and the other shard goes on", func(t *testing.T) {
		t.Parallel()
		s := newSite(t, ownClients).declare()
		in := s.start()
		s.awaitShards(2, in)
		eval(s, "ra:stop_server(quorum_queues, amqqueue:get_pid(Q)).")
		s.requireStall(in, s.queue(0)+`": it has no leader`)
		require.Len(t, s.log.Errors(), 1, "neither the connection nor a shard was interrupted")
		eval(s, "ra:restart_server(quorum_queues, amqqueue:get_pid(Q)).")
		s.await("the end of the stall", in.isFlowing)
		s.publish(20)
		s.awaitReceived(20)
	})
}
