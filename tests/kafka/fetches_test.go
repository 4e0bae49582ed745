package kafka_test

import (
	"bytes"
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

const logsFailingFetch = "Can't fetch from a Kafka broker"

// refuseLogins makes the brokers refuse a user's new logins. Like Kafka by default, they keep the open connections.
func refuseLogins(cluster *kfake.Cluster, user string) fault {
	return func() (hasStruck func() bool, end func()) {
		var hasRefused, isOver atomic.Bool
		cluster.ControlKey(kmsg.SASLAuthenticate.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
			if isOver.Load() || !bytes.Contains(request.AppendTo(nil), []byte(user)) {
				return nil, nil, false
			}
			cluster.KeepControl()
			hasRefused.Store(true)
			refusal := &kmsg.SASLAuthenticateResponse{Version: request.GetVersion(), ErrorCode: kerr.SaslAuthenticationFailed.Code}
			return refusal, nil, true
		})
		return hasRefused.Load, func() { isOver.Store(true) }
	}
}

// virtualSite is three brokers on a simulated network and clock. Its topic has two partitions on each of them.
type virtualSite struct {
	*testing.T
	cluster   *kfake.Cluster
	network   kfake.VirtualNetwork
	log       *logs.Recorder
	delivered atomic.Int64

	idleTimeout time.Duration // If it is set, a connection ends when a response takes that long.

	mu    sync.Mutex // guards what follows
	down  string     // the address of a broker that refuses connections
	conns map[string][]net.Conn
}

const virtualBrokers, virtualPartitions = 3, 6

func onVirtualSite(t *testing.T, test func(s *virtualSite)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := &virtualSite{T: t, log: logs.NewRecorder(), conns: map[string][]net.Conn{}}
		var err error
		s.cluster, err = kfake.NewCluster(kfake.ListenFn(s.network.Listen), kfake.Ports(9092, 9093, 9094),
			kfake.SeedTopics(virtualPartitions, siteTopic), kfake.BrokerConfigs(map[string]string{"min.insync.replicas": "2"}),
			kfake.EnableSASL(), kfake.Superuser("PLAIN", siteReader, "test"), kfake.Superuser("PLAIN", siteWriter, "test"))
		require.NoError(t, err)
		t.Cleanup(s.cluster.Close)
		s.electLeaders(0, 1, 2)
		test(s)
	})
}

// electLeaders spreads the partitions over those brokers.
func (s *virtualSite) electLeaders(leaders ...int32) {
	for number := range virtualPartitions {
		require.NoError(s, s.cluster.MoveTopicPartition(siteTopic, int32(number), leaders[number%len(leaders)]))
	}
}

func (s *virtualSite) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := s.network.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if address == s.down {
		_ = conn.Close()
		return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
	}
	s.conns[address] = append(s.conns[address], conn)
	if s.idleTimeout > 0 {
		return impatientConn{conn, s.idleTimeout}, nil
	}
	return conn, nil
}

// impatientConn ends when a read takes too long, as behind a proxy with a short idle timeout.
type impatientConn struct {
	net.Conn
	limit time.Duration
}

func (c impatientConn) Read(data []byte) (int, error) {
	defer time.AfterFunc(c.limit, func() { _ = c.Close() }).Stop()
	return c.Conn.Read(data)
}

// takeDown ends the connections to a broker, and refuses new ones until bringBack is called.
func (s *virtualSite) takeDown(broker int32) (bringBack func()) {
	address := s.cluster.ListenAddrs()[broker]
	s.mu.Lock()
	defer s.mu.Unlock()
	s.down = address
	for _, conn := range s.conns[address] {
		_ = conn.Close()
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.down = ""
	}
}

// startReader adds a member to the consumer group, and gives it time to settle.
func (s *virtualSite) startReader(options ...kgo.Opt) *kafkashard.Subscriber {
	config := kafkashard.Config{Brokers: s.cluster.ListenAddrs(), Group: siteGroup, Options: append(options,
		kgo.Dialer(s.dial), kgo.SASL(plain.Auth{User: siteReader, Pass: "test"}.AsMechanism()),
		// The periodic commit waits for a mutex during a rebalance, and that would stop the simulated clock.
		kgo.AutoCommitInterval(24*time.Hour),
	)}
	subscriber := brokers.Open(kafkashard.NewSubscriber(config, s.log))(s)
	messages, err := subscriber.Subscribe(s.Context(), siteTopic)
	require.NoError(s, err)
	go func() {
		for msg := range messages {
			s.delivered.Add(1)
			msg.Ack()
		}
	}()
	time.Sleep(time.Minute)
	require.NoError(s, subscriber.Ready(s.Context()))
	return subscriber
}

// awaitReading stores a record in each partition, and waits for them. Call it last, because the simulated brokers
// report a truncation if a partition with records gets a new leader.
func (s *virtualSite) awaitReading() {
	writer, err := kgo.NewClient(kgo.SeedBrokers(s.cluster.ListenAddrs()...), kgo.Dialer(s.network.DialContext),
		kgo.SASL(plain.Auth{User: siteWriter, Pass: "test"}.AsMechanism()), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(s, err)
	defer writer.Close()
	for number := range int32(virtualPartitions) {
		require.NoError(s, writer.ProduceSync(s.Context(), &kgo.Record{Topic: siteTopic, Partition: number}).FirstErr())
	}
	wait.Until(s, "the records", func() bool { return s.delivered.Load() >= virtualPartitions })
}

func (s *virtualSite) failingFetches() []logs.Entry {
	return slices.DeleteFunc(s.log.Errors(), func(e logs.Entry) bool { return !strings.Contains(e.Msg, logsFailingFetch) })
}

// An election ends the connections that fetch. The others stay logged in, so the member keeps its partitions.
func TestFetchesThatCannotLogInAreLoggedOnceAMinuteWhileTheyFail(t *testing.T) {
	t.Parallel()
	onVirtualSite(t, func(s *virtualSite) {
		s.startReader(kgo.ConnIdleTimeout(10 * time.Minute)) // If those that are seldom used end too, a stall is reported.
		hasRefused, allowLogins := refuseLogins(s.cluster, siteReader)()
		require.NoError(s, s.cluster.MoveTopicPartition(siteTopic, 0, 1))
		time.Sleep(50 * time.Second)
		require.True(s, hasRefused(), "no login was refused")
		require.Empty(s, s.failingFetches())

		time.Sleep(time.Minute)
		require.Len(s, s.failingFetches(), 1)
		require.ErrorIs(s, s.failingFetches()[0].Err, kerr.SaslAuthenticationFailed)
		time.Sleep(time.Minute)
		require.Len(s, s.failingFetches(), 2)

		allowLogins()
		s.awaitReading()
		time.Sleep(2 * time.Minute)
		require.Len(s, s.failingFetches(), 2)
	})
}

func TestRoutineEventsAreNotLoggedAsFailingFetches(t *testing.T) {
	t.Parallel()
	for name, routine := range map[string]func(s *virtualSite){
		"ten idle minutes": func(s *virtualSite) {
			s.startReader()
			time.Sleep(10 * time.Minute)
		},
		"a proxy ends each long poll": func(s *virtualSite) {
			s.idleTimeout = 5 * time.Second
			s.startReader()
		},
		"leaders move": func(s *virtualSite) {
			s.startReader()
			for broker := range int32(virtualBrokers) {
				s.electLeaders(broker)
				time.Sleep(40 * time.Second)
			}
		},
		"a member comes and goes": func(s *virtualSite) {
			s.startReader()
			require.NoError(s, s.startReader().Close())
		},
		"a broker is removed": func(s *virtualSite) {
			s.startReader()
			require.NoError(s, s.cluster.RemoveNode(2))
		},
		"a rolling restart": (*virtualSite).restartEachBroker,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onVirtualSite(t, func(s *virtualSite) {
				routine(s)
				time.Sleep(2 * time.Minute)
				s.awaitReading()
				require.Empty(s, s.failingFetches())
			})
		})
	}
}

// restartEachBroker keeps each broker away for over a minute. The first fetches after its return fail too, so that no
// response lies between them and the failure with which it went away.
func (s *virtualSite) restartEachBroker() {
	s.startReader()
	for broker := range int32(virtualBrokers) {
		bringBack := s.takeDown(broker)
		time.Sleep(9 * time.Second) // The election follows the failure.
		s.electLeaders((broker+1)%virtualBrokers, (broker+2)%virtualBrokers)
		time.Sleep(70 * time.Second)
		bringBack()
		warmAt := time.Now().Add(20 * time.Second)
		s.cluster.ControlKey(kmsg.Fetch.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
			s.cluster.KeepControl()
			return nil, net.ErrClosed, s.cluster.CurrentNode() == broker && time.Now().Before(warmAt)
		})
		s.electLeaders(0, 1, 2)
		time.Sleep(time.Minute)
	}
}
