package broker_test

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/tlstest"
)

func TestKafkaWithMutualTLSAndSASL(t *testing.T) {
	t.Parallel()
	for _, mechanism := range []string{"PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"} {
		t.Run(mechanism, func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				const password = "p@ss/w:rd?#%"
				encryption, params := tlstest.Mutual(t)
				cluster, err := kfake.NewCluster(kfake.NumBrokers(1), kfake.TLS(encryption),
					kfake.EnableSASL(), kfake.Superuser(mechanism, "app", password))
				require.NoError(t, err)
				t.Cleanup(cluster.Close)
				params.Set("tls", "true")
				params.Set("auth_mechanism", mechanism)
				address := url.URL{Scheme: "kafka", User: url.UserPassword("app", password), Host: cluster.ListenAddrs()[0]}
				checkSecured(t, address, params, watermill, "orders", "stock")
			})
		})
	}
}

// tunnel is a proxy dialer. Only it knows where a broker listens, by the address that the broker advertises.
type tunnel map[string]string

func (t tunnel) Dial(network, advertised string) (net.Conn, error) {
	if t[advertised] == "" {
		return nil, errors.New("502 Bad Gateway")
	}
	return net.Dial(network, t[advertised])
}

// hiddenListener advertises another address than its own.
type hiddenListener struct {
	net.Listener
	advertised net.Addr
}

func (l hiddenListener) Addr() net.Addr { return l.advertised }

func TestPoisonQueueUsesSaramasProxy(t *testing.T) {
	t.Parallel()
	for _, hasTLS := range []bool{false, true} {
		t.Run(fmt.Sprint("tls=", hasTLS), func(t *testing.T) {
			t.Parallel()
			listener, params := testdb.Must(net.Listen("tcp", "127.0.0.1:0"))(t), url.Values{}
			inside := listener.Addr().String()
			if hasTLS {
				var encryption *tls.Config
				encryption, params = tlstest.Mutual(t)
				params.Set("tls", "true")
				listener = tls.NewListener(listener, encryption)
			}
			firewalled, down := proxy.New(t, inside), proxy.New(t, inside)
			firewalled.Refuse(true)
			down.Refuse(true)
			listen := func(string, string) (net.Listener, error) {
				advertised, err := net.ResolveTCPAddr("tcp", firewalled.Address)
				return hiddenListener{listener, advertised}, err
			}
			t.Cleanup(testdb.Must(kfake.NewCluster(kfake.NumBrokers(1), kfake.ListenFn(listen)))(t).Close)

			checkDiscard(t, "kafka://"+down.Address+","+firewalled.Address+"?"+params.Encode(), func(c *sarama.Config) {
				c.Net.Proxy.Enable, c.Net.Proxy.Dialer = true, tunnel{firewalled.Address: inside}
			})
		})
	}
}

// Like Kafka, kfake would refuse this authorization id.
func TestSCRAMLoginIgnoresSaramasAuthorizationID(t *testing.T) {
	t.Parallel()
	user := kfake.Superuser("SCRAM-SHA-256", "app", "secret")
	cluster := testdb.Must(kfake.NewCluster(kfake.NumBrokers(1), kfake.EnableSASL(), user))(t)
	t.Cleanup(cluster.Close)
	checkDiscard(t, "kafka://app:secret@"+cluster.ListenAddrs()[0]+"?auth_mechanism=scram-sha-256", func(c *sarama.Config) {
		c.Net.SASL.SCRAMAuthzID = "other"
	})
}

// checkDiscard publishes a message with sarama's settings, and discards it through a poison queue with the same ones.
func checkDiscard(t *testing.T, address string, adjust func(*sarama.Config)) {
	t.Helper()
	config := broker.Config{
		Group: "stock", Shards: 1, Topics: map[string][]string{"poison": {"stock"}},
		WatermillClients: true, WatermillKafka: adjust,
	}
	publisher, _ := openClients(t, server{url: address, watermill: true}, config)
	require.NoError(t, publisher.Publish("poison", event("a", "1")))
	options := broker.PoisonOptions{ProgressGroup: "progress", Unmarked: true}
	queue := testdb.Must(broker.NewPoisonQueue(address, config, "poison", options))(t)
	require.Equal(t, 1, testdb.Must(queue.Discard(t.Context(), nil, broker.RepairOptions{}))(t))
}

func TestRabbitMQWithMutualTLS(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 2} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				direct := services.Value(t, services.AMQP4)
				topic, group := newTopic(t, direct, topicOptions{shards: 1})
				address, err := url.Parse(direct)
				require.NoError(t, err)
				encryption, params := tlstest.Mutual(t)
				address.Scheme, address.Host = "amqps", tlstest.Terminate(t, encryption, address.Host)
				if nodes == 2 { // The first one is down.
					down := proxy.New(t, address.Host)
					down.Refuse(true)
					address.Host = down.Address + "," + address.Host
				}
				checkSecured(t, *address, params, watermill, topic, group)
			})
		})
	}
}

// checkSecured sends a message through the broker, and checks that a wrong password or an untrusted server fails.
func checkSecured(t *testing.T, address url.URL, params url.Values, watermill bool, topic, group string) {
	t.Helper()
	address.RawQuery = params.Encode()
	publisher, subscriber := openClients(t, server{url: address.String(), watermill: watermill}, broker.Config{Group: group, Shards: 1})
	messages, err := subscriber.Subscribe(t.Context(), topic)
	require.NoError(t, err)
	require.NoError(t, publisher.Publish(topic, event("a", "1")))
	require.Equal(t, "1", receiveAndAck(t, messages).UUID)

	// Any topic without a consumer can stand for a poison topic.
	require.NoError(t, subscriber.Close())
	require.NoError(t, publisher.Publish(topic, event("a", "2")))
	queue, err := broker.NewPoisonQueue(address.String(), broker.Config{Group: group, WatermillClients: watermill}, topic,
		broker.PoisonOptions{ProgressGroup: "progress", Unmarked: true})
	require.NoError(t, err)
	discarded, err := queue.Discard(t.Context(), nil, broker.RepairOptions{})
	require.NoError(t, err)
	require.Positive(t, discarded)

	mistyped := address
	mistyped.User = url.UserPassword(address.User.Username(), "mistyped")
	_, _, err = broker.Open(mistyped.String(), broker.Config{WatermillClients: watermill}, nil)
	require.ErrorContains(t, err, address.Host[strings.LastIndex(address.Host, ",")+1:])
	require.NotContains(t, err.Error(), "mistyped")

	params.Del("cacertfile")
	address.RawQuery = params.Encode()
	_, _, err = broker.Open(address.String(), broker.Config{WatermillClients: watermill}, nil)
	require.ErrorContains(t, err, "certificate")
}
