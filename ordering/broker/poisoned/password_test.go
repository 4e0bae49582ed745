package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	stockamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/passwords"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// onlyServer is the address that every client reaches, whichever host it asks for: a broken URL can name any host.
type onlyServer string

// offline resolves and dials nothing. Like a real dialer, it quotes the address in its error.
const offline onlyServer = ""

func (s onlyServer) Dial(_, address string) (net.Conn, error) {
	if s == offline {
		return nil, fmt.Errorf("dial %s: the test is offline", address)
	}
	return net.Dial("tcp", string(s))
}

// confine gives all four clients the dialer.
func (s onlyServer) confine(config broker.Config) broker.Config {
	config.RabbitMQ = func(c *amqpshard.Config) { c.Connection.Dial = s.Dial }
	config.WatermillAMQP = func(c *stockamqp.Config) { c.Connection.AmqpConfig.Dial = s.Dial }
	config.Kafka = func(c *kafkashard.Config) {
		// kafkashard also creates an idle client without these options. It gets an address on which nothing can listen.
		hosts := strings.Join(c.Brokers, ",")
		c.Brokers = []string{"127.0.0.1:0"}
		dial := func(_ context.Context, network, _ string) (net.Conn, error) { return s.Dial(network, hosts) }
		// Sarama's mock of a broker does not understand the newest requests.
		c.Options = append(c.Options, kgo.Dialer(dial), kgo.DialTLSConfig(nil), kgo.RequestRetries(0), kgo.MaxVersions(kversion.V2_8_0()))
	}
	config.WatermillKafka = func(c *sarama.Config) { c.Net.Proxy.Enable, c.Net.Proxy.Dialer, c.Metadata.Retry.Max = true, s, 0 }
	return config
}

// transcript collects output. It is safe for concurrent use.
type transcript struct {
	mu   sync.Mutex
	text strings.Builder
}

func (r *transcript) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.text.Write(p)
}

func (r *transcript) String() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.text.String()
}

// command returns all that a failing command prints.
func (s onlyServer) command(t *testing.T, brokerURL string, args ...string) string {
	var output transcript
	variables := map[string]string{"BROKER_URL": brokerURL, "POISONED_TOPIC": "poison", "POISONED_GROUP": "stock"}
	command := terminal{
		out: &output, err: &output, getenv: func(name string) string { return variables[name] },
		open: func(url string, config broker.Config, topic string, options broker.PoisonOptions) (poisonQueue, error) {
			return open(url, s.confine(config), topic, options)
		},
	}
	assert.NotZero(t, command.run(t.Context(), args))
	return output.String()
}

// open returns the error and the whole log of a failing broker.Open.
func (s onlyServer) open(t *testing.T, brokerURL string, watermillClients bool) string {
	var log transcript
	config := s.confine(broker.Config{Group: "stock", WatermillClients: watermillClients})
	publisher, subscriber, err := broker.Open(brokerURL, config, watermill.NewStdLoggerWithOut(&log, true, true))
	if !assert.Error(t, err) {
		err = errors.Join(publisher.Close(), subscriber.Close())
	}
	return fmt.Sprintf("%+v\n%s", err, &log)
}

// checkFailures tries each form with the command and with both kinds of client. They run at once, because a broker
// delays its answer to a wrong password.
func (s onlyServer) checkFailures(t *testing.T, password, want string, forms ...string) {
	var running sync.WaitGroup
	for _, form := range forms {
		brokerURL := passwords.Fill(form, password)
		check := func(output string) {
			assert.False(t, passwords.Shows(output), "%q: %s", brokerURL, output)
			assert.Regexp(t, want, output, "%q", brokerURL)
		}
		running.Go(func() { check(s.command(t, brokerURL, "list")) })
		running.Go(func() { check(s.command(t, "", "list", "--url", brokerURL)) })
		running.Go(func() { check(s.open(t, brokerURL, false)) })
		running.Go(func() { check(s.open(t, brokerURL, true)) })
	}
	running.Wait()
}

func checkOffline(t *testing.T, password string) {
	offline.checkFailures(t, password, `node1:\d+`,
		"amqp://stranger:{encoded}@node1/shop",
		"amqps://stranger:{encoded}@node1,node2:5671/shop?heartbeat=5",
		"kafka://stranger:{encoded}@node1",
		"SASL_SSL://stranger:{encoded}@node1:9093?auth_mechanism=scram-sha-512",
	)
	offline.checkFailures(t, password, "node[12]|URL",
		"amqp://stranger:{raw}@node1/shop",
		"kafka://stranger:{raw}@node1",
		"amqp://stranger:{raw}@",
		"amqp://stranger:{raw}@node1:port",
		"amqp://stranger:{encoded}node1:5672/shop",
		"amqp://stranger%3A{encoded}@node1",
		"amqp://stranger:{raw}@node1,amqp://stranger:{raw}@node2",
		"amqp://stranger:{raw}@node1?heartbeat=soon",
		"amqp:/stranger:{raw}@node1",
		`"amqp://stranger:{raw}@node1"`,
		"stranger:{raw}@node1:9092",
		"kafka://node1?sasl.password={raw}",
		"kafka://node1?tls=true?password={raw}",
	)
	for _, form := range []string{"amqp://stranger:{raw}@node1", "kafka://:{encoded}@node1"} {
		misplaced := passwords.Fill(form, password)
		for _, args := range [][]string{
			{misplaced}, {"--url=" + misplaced, "list"}, {"list", "--url " + misplaced}, {"list", "--limit", misplaced},
			{"list", "--topic", "--url=" + misplaced}, {"requeue", "--partitioner", misplaced},
		} {
			output := offline.command(t, "", args...)
			assert.False(t, passwords.Shows(output), "%q: %s", args, output)
		}
	}
}

func TestNeitherTheCommandNorOpenShowsAPartOfThePassword(t *testing.T) {
	t.Parallel()
	for _, password := range passwords.Random(t, 40) {
		checkOffline(t, password)
	}
}

func FuzzPasswordInAURL(f *testing.F) {
	for _, seed := range []string{"a@a a", "a&%a", "a&$a", `a"a=a`, "a/a?a"} {
		f.Add(seed)
	}
	words := regexp.MustCompile(`[[:alnum:]]+|$`)
	f.Fuzz(func(t *testing.T, text string) { checkOffline(t, words.ReplaceAllString(text, passwords.Word)) })
}

func TestLoginThatRabbitMQRejectsShowsNoPassword(t *testing.T) {
	t.Parallel()
	server, err := url.Parse(need.Variable(t, "TEST_AMQP_URL"))
	require.NoError(t, err)
	for _, password := range passwords.Random(t, 1) {
		onlyServer(server.Host).checkFailures(t, password, "username or password", "amqp://stranger:{encoded}@node1")
	}
}

func TestURLAsATopicOrGroupIsQuotedWithoutItsPassword(t *testing.T) {
	t.Parallel()
	server, err := url.Parse(need.Variable(t, "TEST_AMQP_URL"))
	require.NoError(t, err)
	for _, flag := range []string{"--topic", "--group", "--queue"} {
		output := onlyServer(server.Host).command(t, server.String(), "list", flag, "amqp://ann.lee:zqx zqx@node1")
		assert.Contains(t, output, "the rest is hidden")
		assert.False(t, passwords.Shows(output), output)
	}
}

// The shared Kafka has no logins, so a mock rejects these. The suites in tests/broker try one password on a real one.
func TestLoginThatKafkaRejectsShowsNoPassword(t *testing.T) {
	t.Parallel()
	server := sarama.NewMockBrokerAddr(t, 1, "127.0.0.1:0")
	defer server.Close()
	var versions []sarama.ApiVersionsResponseKey
	for _, key := range []kmsg.Key{kmsg.Metadata, kmsg.FindCoordinator, kmsg.SASLHandshake, kmsg.SASLAuthenticate} {
		versions = append(versions, sarama.ApiVersionsResponseKey{ApiKey: key.Int16(), MaxVersion: 1})
	}
	server.SetHandlerByMap(map[string]sarama.MockResponse{
		"ApiVersionsRequest":      sarama.NewMockApiVersionsResponse(t).SetApiKeys(versions),
		"SaslHandshakeRequest":    sarama.NewMockSaslHandshakeResponse(t),
		"SaslAuthenticateRequest": sarama.NewMockSaslAuthenticateResponse(t).SetError(sarama.ErrSASLAuthenticationFailed),
	})
	for _, password := range passwords.Random(t, 3) {
		onlyServer(server.Addr()).checkFailures(t, password, "(?i)SASL.Authentication.failed",
			"kafka://stranger:{encoded}@node1", "kafka://stranger:{encoded}@node1?auth_mechanism=scram-sha-256")
	}
}
