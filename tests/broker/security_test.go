package broker_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"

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

func TestRabbitMQWithMutualTLS(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 2} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				direct := services.Value(t, services.AMQP4)
				topic, group := newTopic(t, direct, 30, 1)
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
	publisher, subscriber := open(t, server{url: address.String(), watermill: watermill}, broker.Config{Group: group, Shards: 1})
	messages, err := subscriber.Subscribe(t.Context(), topic)
	require.NoError(t, err)
	require.NoError(t, publisher.Publish(topic, event("a", "1")))
	require.Equal(t, "1", receive(t, messages).UUID)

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
