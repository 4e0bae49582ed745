package broker_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"

	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestKafkaWithMutualTLSAndSASL(t *testing.T) {
	t.Parallel()
	for _, mechanism := range []string{"PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"} {
		t.Run(mechanism, func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				const password = "p@ss/w:rd?#%"
				encryption, params := mutualTLS(t)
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
				encryption, params := mutualTLS(t)
				address.Scheme, address.Host = "amqps", terminateTLS(t, encryption, address.Host)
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

// mutualTLS returns a server's configuration and a client's URL parameters, which share a self-signed certificate.
func mutualTLS(t *testing.T) (*tls.Config, url.Values) {
	t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(t, err)
	template := &x509.Certificate{DNSNames: []string{"broker.test"}, NotAfter: time.Now().Add(time.Hour)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	require.NoError(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	require.NoError(t, err)
	write := func(kind string, der []byte) string {
		path := filepath.Join(t.TempDir(), "file.pem")
		require.NoError(t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
		return path
	}
	certFile, keyFile := write("CERTIFICATE", certificate), write("PRIVATE KEY", key)
	pair, err := tls.LoadX509KeyPair(certFile, keyFile)
	require.NoError(t, err)
	server := &tls.Config{
		Certificates: []tls.Certificate{pair}, MinVersion: tls.VersionTLS12,
		ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: x509.NewCertPool(),
	}
	server.ClientCAs.AddCert(pair.Leaf)
	return server, url.Values{
		"cacertfile": {certFile}, "certfile": {certFile}, "keyfile": {keyFile}, "server_name_indication": template.DNSNames,
	}
}

// terminateTLS forwards TLS connections to upstream, as a load balancer does, and returns its address.
func terminateTLS(t *testing.T, config *tls.Config, upstream string) string {
	t.Helper()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", config)
	require.NoError(t, err)
	var running sync.WaitGroup
	t.Cleanup(func() {
		_ = listener.Close()
		running.Wait()
	})
	forward := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		_ = to.Close()
	}
	running.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := new(net.Dialer).DialContext(t.Context(), "tcp", upstream)
			if err != nil {
				_ = client.Close()
				continue
			}
			running.Go(func() { forward(server, client) })
			running.Go(func() { forward(client, server) })
		}
	})
	return listener.Addr().String()
}
