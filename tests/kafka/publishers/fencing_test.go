package publishers_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// These tests need a real coordinator, because kfake accepts stale epochs.

func runsEveryCase() bool { return need.Long() || services.InKafkaRow() }

func needEveryCase(t *testing.T) {
	t.Helper()
	if !runsEveryCase() {
		t.Skip("only in the long form, and in the matrix's rows for Kafka")
	}
}

// onKafka3 makes a client use the transactions of Kafka 3, also on a newer broker.
func onKafka3() kgo.Opt { return kgo.MaxVersions(kversion.V3_9_0()) }

// onEachOutage runs test with an outage at each request of a transaction, in which the request or only its response is
// lost. The short form loses only responses. The test passes options to its publisher.
func onEachOutage(t *testing.T, test func(s transactions, network *outage, options ...kgo.Opt)) {
	run := func(protocol string, network *outage, options ...kgo.Opt) {
		t.Run(fmt.Sprintf("%s,%s,arrives=%t", protocol, network.at.Name(), network.arrives), func(t *testing.T) {
			t.Parallel()
			test(newTransactions(t), network, append(options, kgo.Dialer(network.dial))...)
		})
	}
	for _, at := range []kmsg.Key{kmsg.AddPartitionsToTxn, kmsg.Produce, kmsg.EndTxn} {
		run("kafka3", &outage{at: at, arrives: true}, onKafka3())
		if runsEveryCase() {
			run("kafka3", &outage{at: at}, onKafka3())
		}
		if need.Long() && at != kmsg.AddPartitionsToTxn { // Kafka 4 does without that request.
			run("newest", &outage{at: at, arrives: true})
			run("newest", &outage{at: at})
		}
	}
}

// whileASuccessorIsInATransaction takes the transactional id, and checks that what happens meanwhile does not harm its
// transaction. The successor is a bare client, which can keep a transaction open.
func (s transactions) whileASuccessorIsInATransaction(meanwhile func()) {
	s.Helper()
	successor, err := kgo.NewClient(kgo.SeedBrokers(s.brokers...), kgo.TransactionalID(s.topic), kgo.TransactionTimeout(patience))
	require.NoError(s, err)
	defer successor.Close()
	ctx, cancel := context.WithTimeout(s.Context(), patience)
	defer cancel()
	require.NoError(s, successor.BeginTransaction())
	require.NoError(s, successor.ProduceSync(ctx, &kgo.Record{Topic: s.topic, Value: []byte("successor")}).FirstErr())
	meanwhile()
	require.NoError(s, successor.EndTransaction(ctx, kgo.TryCommit), "the successor has lost its transaction")
	awaitCommitted(s.T, s.brokers, s.topic, "successor")
}

// After a refused record, the next Publish needs a new epoch.
func TestProcessWhoseRecordWasRefusedDoesNotFenceItsSuccessor(t *testing.T) {
	t.Parallel()
	s := newTransactions(t)
	old := s.open(onKafka3(), kgo.ProducerBatchCompression(kgo.NoCompression()))
	s.awaitPublished(old, "before")
	wait.Until(t, "the broker to refuse a record", func() bool {
		return errors.Is(old(strings.Repeat("x", 2*maxBatchBytes)), kerr.MessageTooLarge)
	})
	s.whileASuccessorIsInATransaction(func() { s.awaitFenced(old) })
}

// The client refuses such a record without asking a broker, so it cannot have learned of a successor.
func TestOversizedRecordDoesNotTakeTheTransactionalIDBack(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]kgo.Opt{"kafka3": {onKafka3()}, "newest": nil} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newTransactions(t)
			old := s.open(options...)
			s.awaitPublished(old, "before")
			s.whileASuccessorIsInATransaction(func() {
				require.ErrorIs(t, old(strings.Repeat("x", 2<<20)), kerr.MessageTooLarge)
				s.awaitFenced(old)
			})
		})
	}
}

func TestProcessThatWasCutOffDoesNotFenceItsSuccessor(t *testing.T) {
	t.Parallel()
	onEachOutage(t, func(s transactions, network *outage, options ...kgo.Opt) {
		old := s.open(options...)
		s.awaitPublished(old, "before")
		network.begin(s.T, old)
		s.whileASuccessorIsInATransaction(func() {
			network.isOn.Store(false)
			s.awaitFenced(old)
			s.awaitFenced(old) // An outbox keeps trying.
		})
	})
}

// Only a coordinator before Kafka 4.0 makes this mistake.
func TestSolePublisherDoesNotFenceItselfAfterAnOutage(t *testing.T) {
	t.Parallel()
	needEveryCase(t)
	onEachOutage(t, func(s transactions, network *outage, options ...kgo.Opt) {
		// With few retries, the client gives a request up within the outage.
		publish := s.open(append(options, kgo.RequestRetries(1))...)
		s.awaitPublished(publish, "before")
		network.begin(s.T, publish)
		network.isOn.Store(false)
		s.awaitPublished(publish, "after")
	})
}

// balancedConn leads through a load balancer. While the broker is down, the balancer accepts and closes connections.
type balancedConn struct {
	net.Conn
	isAway *atomic.Bool
}

func (c balancedConn) Write(request []byte) (int, error) {
	if c.isAway.Load() {
		return len(request), c.Close()
	}
	return c.Conn.Write(request)
}

func (c balancedConn) Read(response []byte) (int, error) {
	n, err := c.Conn.Read(response)
	if errors.Is(err, net.ErrClosed) {
		return n, io.EOF
	}
	return n, err
}

// The client takes a new connection that is closed at once for a mistake in its settings, and gives its producer id up.
func TestTransactionsResumeAfterALoadBalancerHasClosedNewConnections(t *testing.T) {
	t.Parallel()
	var isAway atomic.Bool
	s := newTransactions(t)
	publish := s.open(onKafka3(), kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return balancedConn{conn, &isAway}, nil
	}))
	s.awaitPublished(publish, "before")

	isAway.Store(true)
	wait.Until(t, "the client to give up", func() bool { return errors.As(publish("in the outage"), new(*kgo.ErrFirstReadEOF)) })
	isAway.Store(false)
	s.awaitPublished(publish, "after")
}

// upgradedConn makes Kafka 4 look like a cluster that was upgraded from Kafka 3, and has no transaction.version yet.
type upgradedConn struct {
	net.Conn
	newestEndTxn *atomic.Uint32 // the highest version of that request so far
}

func (c upgradedConn) Write(request []byte) (int, error) {
	key, version := kmsg.Key(binary.BigEndian.Uint16(request[4:])), uint32(binary.BigEndian.Uint16(request[6:]))
	if key == kmsg.EndTxn {
		c.newestEndTxn.Store(max(version, c.newestEndTxn.Load()))
	}
	return c.Conn.Write(request)
}

func (c upgradedConn) Read(response []byte) (int, error) {
	n, err := c.Conn.Read(response)
	copy(response, bytes.ReplaceAll(response[:n], []byte("transaction.version"), []byte("unknown.old.feature")))
	return n, err
}

// With a transaction.version of 0, version 5 of EndTxn makes the coordinator refuse the transactional id from then on.
func TestAbortKeepsToTheTransactionVersionOfTheCluster(t *testing.T) {
	t.Parallel()
	services.NeedKafka4(t, "earlier brokers lack version 5 of EndTxn")
	var newestEndTxn atomic.Uint32
	s, network := newTransactions(t), &outage{at: kmsg.EndTxn}
	publish := s.open(kgo.RequestRetries(1), kgo.Dialer(func(ctx context.Context, protocol, address string) (net.Conn, error) {
		conn, err := network.dial(ctx, protocol, address)
		if err != nil {
			return nil, err
		}
		return upgradedConn{conn, &newestEndTxn}, nil
	}))
	s.awaitPublished(publish, "before")
	require.EqualValues(t, 4, newestEndTxn.Load(), "the client has seen the cluster's real transaction.version")

	network.begin(t, publish)
	network.isOn.Store(false)
	s.awaitPublished(publish, "after")
	require.EqualValues(t, 4, newestEndTxn.Load())
}

// This is the limit that Config.TransactionalID states.
func TestPublisherThatAnExpiredTransactionHasFencedNamesThatCause(t *testing.T) {
	t.Parallel()
	needEveryCase(t)
	s, network := newTransactions(t), &outage{at: kmsg.EndTxn}
	options := []kgo.Opt{kgo.Dialer(network.dial), kgo.TransactionTimeout(8 * time.Second)}
	if !services.InKafkaRow() { // Kafka 4 has this limit only with the requests of Kafka 3.
		options = append(options, onKafka3())
	}
	publish := s.open(options...)
	s.awaitPublished(publish, "before")
	network.begin(t, publish)
	awaitAbort(t, s.brokers, s.topic)
	network.isOn.Store(false)
	s.awaitFenced(publish)
	require.ErrorContains(t, publish("fenced"), "outlasts kgo.TransactionTimeout")
	s.awaitPublished(s.open(), "from a new publisher")
}
