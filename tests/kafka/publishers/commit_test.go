package publishers_test

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// outage begins at the next request of a kind, once it is armed.
type outage struct {
	at            kmsg.Key
	arrives       bool // The broker still gets that request.
	isArmed, isOn atomic.Bool
}

// begin calls publish until a call has failed in the outage.
func (o *outage) begin(t *testing.T, publish func(payload string) error) {
	t.Helper()
	o.isArmed.Store(true)
	wait.Until(t, "a request that begins the outage", func() bool {
		require.ErrorAs(t, publish("in doubt"), new(*ordering.PublishError))
		return o.isOn.Load()
	})
}

func (o *outage) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return outageConn{conn, o}, nil
}

type outageConn struct {
	net.Conn
	*outage
}

func (c outageConn) Write(request []byte) (int, error) {
	if kmsg.Key(binary.BigEndian.Uint16(request[4:])) == c.at && c.isArmed.Swap(false) {
		if c.isOn.Store(true); c.arrives {
			return c.Conn.Write(request)
		}
	}
	if c.isOn.Load() {
		return 0, io.EOF
	}
	return c.Conn.Write(request)
}

func (c outageConn) Read(response []byte) (int, error) {
	n, err := c.Conn.Read(response)
	if c.isOn.Load() {
		return 0, io.EOF
	}
	return n, err
}

// transactions is a topic of the real broker, whose name is also its publishers' transactional id.
type transactions struct {
	*testing.T
	brokers []string
	topic   string
}

func newTransactions(t *testing.T) transactions {
	t.Helper()
	brokers := strings.Split(need.Variable(t, "TEST_KAFKA_BROKERS"), ",")
	_, topic := createTopic(t, brokers)
	return transactions{t, brokers, topic}
}

// open starts a publisher, and returns its Publish.
func (s transactions) open(options ...kgo.Opt) (publish func(payload string) error) {
	s.Helper()
	publisher, err := kafkashard.NewPublisher(kafkashard.Config{
		Brokers: s.brokers, TransactionalID: s.topic, PublishTimeout: 4 * time.Second,
		Options: append([]kgo.Opt{kgo.TransactionTimeout(patience)}, options...),
		Key:     func(*message.Message) (string, error) { return "order", nil },
	}, nil)
	require.NoError(s, err)
	s.Cleanup(func() { require.NoError(s, publisher.Close()) })
	return func(payload string) error { return publisher.Publish(s.topic, message.NewMessage("", []byte(payload))) }
}

// awaitPublished repeats publish until it succeeds, and waits until a consumer sees the record.
func (s transactions) awaitPublished(publish func(string) error, payload string) {
	s.Helper()
	require.EventuallyWithT(s, func(t *assert.CollectT) { require.NoError(t, publish(payload)) }, patience/2, time.Second/10)
	awaitCommitted(s.T, s.brokers, s.topic, payload)
}

func (s transactions) awaitFenced(publish func(string) error) {
	s.Helper()
	wait.Until(s, "the publisher to be fenced", func() bool {
		err := publish("fenced")
		require.Error(s, err, "the publisher has taken the id back")
		return strings.Contains(err.Error(), "this publisher is fenced")
	})
}

func TestTransactionalPublisherRecoversFromAnOutageAtItsCommit(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		commitArrives, expires, isReplaced bool
	}{
		"the commit is lost":           {},
		"the response is lost":         {commitArrives: true},
		"the transaction expires":      {expires: true},
		"another process takes the id": {isReplaced: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			network, timeout := &outage{at: kmsg.EndTxn, arrives: test.commitArrives}, patience
			if test.expires {
				services.NeedKafka4(t, "an expired transaction fences its publisher")
				timeout = 8 * time.Second
			}
			s := newTransactions(t)
			publish := s.open(kgo.Dialer(network.dial), kgo.TransactionTimeout(timeout))
			s.awaitPublished(publish, "before")

			network.begin(t, publish)
			if test.expires {
				awaitAbort(t, s.brokers, s.topic)
			}
			if test.isReplaced {
				successor := s.open()
				s.awaitPublished(successor, "successor")
				network.isOn.Store(false)
				s.awaitFenced(publish)
				publish = successor
			}
			network.isOn.Store(false)
			s.awaitPublished(publish, "after")
		})
	}
}

// lateAbort is a network that loses the responses to commits, and delays an abort until the middle of a later transaction.
// TCP can do that, because it goes on sending what a closed socket still holds.
type lateAbort struct {
	losesCommits atomic.Bool
	deliver      atomic.Pointer[func()] // sends the delayed abort, and waits for its response
	addsLeft     atomic.Int32           // The abort arrives before the AddPartitionsToTxn that brings this to 0.
}

type lateAbortConn struct {
	net.Conn
	*lateAbort
	isCut, isKept atomic.Bool
}

func (c *lateAbortConn) Write(request []byte) (int, error) {
	key, isCommit := kmsg.Key(binary.BigEndian.Uint16(request[4:])), request[len(request)-2] == 1
	switch {
	case key == kmsg.EndTxn && isCommit && c.losesCommits.Load():
		c.isCut.Store(true)
	case key == kmsg.EndTxn && c.losesCommits.Swap(false):
		abort := slices.Clone(request)
		c.isCut.Store(true)
		c.isKept.Store(true)
		c.deliver.Store(new(func() {
			_ = c.SetDeadline(time.Now().Add(patience))
			_, _ = c.Conn.Write(abort)
			_, _ = c.Conn.Read(make([]byte, 100))
			_ = c.Conn.Close()
		}))
		return len(request), nil
	case key == kmsg.AddPartitionsToTxn && c.addsLeft.Add(-1) == 0 && c.deliver.Load() != nil:
		(*c.deliver.Load())()
	}
	return c.Conn.Write(request)
}

func (c *lateAbortConn) Read(response []byte) (int, error) {
	if c.isKept.Load() {
		return 0, io.EOF
	}
	n, err := c.Conn.Read(response)
	if c.isCut.Load() {
		return 0, io.EOF
	}
	return n, err
}

func (c *lateAbortConn) Close() error {
	if c.isKept.Load() {
		return nil
	}
	return c.Conn.Close()
}

// Before Kafka 4.0, an abort ends whichever transaction its epoch has open. So a publisher must send none after a commit
// whose response is lost, or else change its epoch.
func TestLateAbortLosesNoRecordOfALaterTransaction(t *testing.T) {
	t.Parallel()
	var network lateAbort
	s := newTransactions(t)
	publisher, err := kafkashard.NewPublisher(kafkashard.Config{
		Brokers: s.brokers, TransactionalID: s.topic + "-late", PublishTimeout: 4 * time.Second,
		Key: func(msg *message.Message) (string, error) { return msg.UUID, nil },
		Options: []kgo.Opt{
			onKafka3(), kgo.RequestRetries(1),
			kgo.MaxBufferedRecords(1), // Partitions join one by one, as they do on several brokers.
			kgo.Dialer(func(ctx context.Context, protocol, address string) (net.Conn, error) {
				conn, err := new(net.Dialer).DialContext(ctx, protocol, address)
				if err != nil {
					return nil, err
				}
				return &lateAbortConn{Conn: conn, lateAbort: &network}, nil
			}),
		},
	}, nil)
	require.NoError(t, err)
	defer func() { require.NoError(t, publisher.Close()) }()
	s.topic += "-late" // The publisher creates it with eight partitions.
	publish := func(ids string) error {
		var messages []*message.Message
		for id := range strings.FieldsSeq(ids) {
			messages = append(messages, message.NewMessage(id, []byte(id)))
		}
		return publisher.Publish(s.topic, messages...)
	}
	s.awaitPublished(publish, "before")
	network.losesCommits.Store(true)
	require.Error(t, publish("doubtful"))
	network.losesCommits.Store(false)
	s.awaitPublished(publish, "resumed")

	const ids = "a b c d e f g h"
	network.addsLeft.Store(2)
	require.NoError(t, publish(ids))
	require.Negative(t, network.addsLeft.Load(), "the partitions have not joined one by one")
	for id := range strings.FieldsSeq(ids) {
		awaitCommitted(t, s.brokers, s.topic, id)
	}
}

func awaitCommitted(t *testing.T, brokers []string, topic, payload string) {
	t.Helper()
	awaitRecord(t, brokers, topic, func(r *kgo.Record) bool { return string(r.Value) == payload })
}

// awaitAbort waits for the control record that ends an aborted transaction. Its key is a version and a type, both 0.
func awaitAbort(t *testing.T, brokers []string, topic string) {
	t.Helper()
	awaitRecord(t, brokers, topic, func(r *kgo.Record) bool { return r.Attrs.IsControl() && binary.BigEndian.Uint32(r.Key) == 0 })
}

func awaitRecord(t *testing.T, brokers []string, topic string, matches func(*kgo.Record) bool) {
	t.Helper()
	client, err := kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.ConsumeTopics(topic),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.KeepControlRecords())
	require.NoError(t, err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for !slices.ContainsFunc(client.PollFetches(ctx).Records(), matches) {
		require.NoError(t, ctx.Err())
	}
}
