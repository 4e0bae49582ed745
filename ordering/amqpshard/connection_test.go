package amqpshard

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

func TestDialKeepsTheURLsConnectionTimeout(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]time.Duration{
		"":                          firstTimeout + connectTimeout,
		"?connection_timeout=60000": firstTimeout + time.Minute,
		"?connection_timeout=200":   2 * 200 * time.Millisecond,
	} {
		synctest.Test(t, func(t *testing.T) {
			config := Config{URLs: []string{"amqp://broker.invalid/" + query}}
			config.Connection.Dial = func(string, string) (net.Conn, error) {
				unanswered, _ := net.Pipe()
				return unanswered, nil
			}
			started := time.Now()
			_, err := dial(t.Context(), config, "test")
			require.Error(t, err)
			require.Equal(t, want, time.Since(started), query)
			time.Sleep(time.Minute) // The client's own goroutines end.
		})
	}
}

func TestWrongPasswordIsNamedHoweverManyNodesThereAre(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 5, 9} {
		synctest.Test(t, func(t *testing.T) {
			config := Config{URLs: slices.Repeat([]string{"amqp://stock:old@broker.invalid/"}, nodes)}
			config.Connection.Dial = func(string, string) (net.Conn, error) {
				client, server := net.Pipe()
				go refuseLogin(server)
				return client, nil
			}
			_, err := dial(t.Context(), config, "test")
			time.Sleep(time.Minute) // The goroutines of client and server end.
			require.ErrorIs(t, err, amqp.ErrCredentials, "%d nodes", nodes)
		})
	}
}

// refuseLogin does what RabbitMQ does after a wrong password: it closes the connection after a little more than 3 s.
func refuseLogin(conn net.Conn) {
	const connectionStart = "\x01\x00\x00\x00\x00\x00\x1c" + // a method frame on channel 0, with 28 bytes
		"\x00\x0a\x00\x0a\x00\x09\x00\x00\x00\x00" + // connection.start, version 0-9, no properties
		"\x00\x00\x00\x05PLAIN\x00\x00\x00\x05en_US\xce"
	time.AfterFunc(3100*time.Millisecond, func() { _ = conn.Close() })
	_, _ = io.CopyN(io.Discard, conn, 8) // the protocol header
	_, _ = io.WriteString(conn, connectionStart)
	_, _ = io.Copy(io.Discard, conn)
}

func TestClientsOwnRecoveryIsTurnedOffInACopy(t *testing.T) {
	t.Parallel()
	given := amqp.Config{Recovery: new(amqp.Recovery)}
	require.Nil(t, Config{Connection: given}.withDefaults().Connection.Recovery)
	require.Nil(t, WatermillOptions{}.config(stock.ConnectionConfig{AmqpConfig: &given}).Connection.Recovery)
	require.NotNil(t, given.Recovery)
}

// frozenConn is a connection to a node that can freeze. From then on, a write blocks until the connection is closed.
type frozenConn struct {
	net.Conn
	isFrozen atomic.Bool
	closed   context.Context
	onClose  context.CancelFunc
}

func (c *frozenConn) Write(p []byte) (int, error) {
	if c.isFrozen.Load() {
		<-c.closed.Done()
	}
	return c.Conn.Write(p)
}

func (c *frozenConn) Close() error {
	defer c.onClose()
	return c.Conn.Close()
}

func TestBlockedWriteEndsWithItsConnectionsHeartbeats(t *testing.T) {
	t.Parallel()
	config := Config{URLs: []string{need.Variable(t, "TEST_AMQP4_URL")}}
	config.Connection.Heartbeat = 2 * time.Second
	var socket *frozenConn
	config.Connection.Dial = func(network, address string) (_ net.Conn, err error) {
		socket = &frozenConn{}
		socket.closed, socket.onClose = context.WithCancel(t.Context())
		socket.Conn, err = new(net.Dialer).DialContext(t.Context(), network, address)
		return socket, err
	}
	conn, err := dial(t.Context(), config, "test")
	require.NoError(t, err)
	defer conn.close()
	ch, err := conn.Channel()
	require.NoError(t, err)

	socket.isFrozen.Store(true)
	result := make(chan error, 1)
	go func() { result <- ch.Publish(amqp.DefaultExchange, "", false, false, amqp.Publishing{}) }()
	require.Error(t, wait.Receive(t, "the end of the write", result))
}

// greetingConn records when an instance sends its first heartbeat.
type greetingConn struct {
	net.Conn
	greeted *atomic.Pointer[time.Time]
}

func (c greetingConn) Write(p []byte) (int, error) {
	if bytes.Contains(p, []byte(hello)) {
		now := time.Now()
		c.greeted.Store(&now)
	}
	return c.Conn.Write(p)
}

// On a slow broker, the declarations before that heartbeat can take longer than the whole wait.
func TestWaitForTheOtherInstancesBeginsWithTheFirstHeartbeat(t *testing.T) {
	t.Parallel()
	url := need.Variable(t, "TEST_AMQP4_URL")
	var greeted atomic.Pointer[time.Time]
	config := Config{}.withDefaults()
	config.Connection.Dial = func(network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(t.Context(), network, address)
		return greetingConn{conn, &greeted}, err
	}
	g := group{topic: "test." + rand.Text(), name: "stock"}
	m, err := join(t.Context(), config, url, meeting{group: g, exchange: g.exchange() + ".m", dedicated: true}, "newcomer")
	require.NoError(t, err)
	defer m.conn.close()

	const wait = 2 * answer
	require.NotNil(t, greeted.Load())
	require.False(t, m.othersResponded(greeted.Load().Add(wait)), "the wait has begun before the heartbeat")
	require.True(t, m.othersResponded(time.Now().Add(wait+time.Millisecond)))
}

func TestAddressHasNoCredentialsAndIgnoresTheOrderOfNodes(t *testing.T) {
	t.Parallel()
	config := Config{URLs: []string{"amqp://stock:secret@b/shop", "amqp://a:5673/shop"}}
	require.Equal(t, "a:5673/shop,b:5672/shop", config.address())
}
