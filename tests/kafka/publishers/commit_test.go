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
)

// outage begins at the commit of a Kafka transaction.
type outage struct {
	isArmed, isOn atomic.Bool
	commitArrives bool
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
	if kmsg.Key(binary.BigEndian.Uint16(request[4:])) == kmsg.EndTxn && c.isArmed.Swap(false) {
		if c.isOn.Store(true); c.commitArrives {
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

func TestTransactionalPublisherRecoversFromAnOutageAtItsCommit(t *testing.T) {
	t.Parallel()
	brokers := strings.Split(need.Variable(t, "TEST_KAFKA_BROKERS"), ",")
	for name, test := range map[string]struct{ commitArrives, expires, isReplaced bool }{
		"the commit is lost":           {},
		"the response is lost":         {commitArrives: true},
		"the transaction expires":      {expires: true},
		"another process takes the id": {isReplaced: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, topic := createTopic(t, brokers)
			open := func(options ...kgo.Opt) (publish func(payload string) error) {
				publisher, err := kafkashard.NewPublisher(kafkashard.Config{
					Brokers: brokers, TransactionalID: topic, PublishTimeout: 4 * time.Second, Options: options,
					Key: func(*message.Message) (string, error) { return "order", nil },
				}, nil)
				require.NoError(t, err)
				t.Cleanup(func() { require.NoError(t, publisher.Close()) })
				return func(payload string) error { return publisher.Publish(topic, message.NewMessage("", []byte(payload))) }
			}
			eventually := func(publish func(string) error, payload string) {
				require.EventuallyWithT(t, func(t *assert.CollectT) { require.NoError(t, publish(payload)) }, patience/2, time.Second/10)
				awaitCommitted(t, brokers, topic, payload)
			}
			network, timeout := &outage{commitArrives: test.commitArrives}, patience
			if test.expires {
				timeout = 8 * time.Second
			}
			publish := open(kgo.Dialer(network.dial), kgo.TransactionTimeout(timeout))
			eventually(publish, "before")

			network.isArmed.Store(true)
			wait.Until(t, "a commit that begins the outage", func() bool {
				require.ErrorAs(t, publish("in doubt"), new(*ordering.PublishError))
				return network.isOn.Load()
			})
			if test.expires {
				awaitAbort(t, brokers, topic)
			}
			if test.isReplaced {
				successor := open()
				eventually(successor, "successor")
				network.isOn.Store(false)
				require.EventuallyWithT(t, func(t *assert.CollectT) {
					require.ErrorContains(t, publish("fenced"), "this publisher is fenced")
				}, patience/2, time.Second/10)
				publish = successor
			}
			network.isOn.Store(false)
			eventually(publish, "after")
		})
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
