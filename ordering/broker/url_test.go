package broker

import (
	"crypto/tls"
	"errors"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestURLNamesTheNodes(t *testing.T) {
	t.Parallel()
	for raw, want := range map[string][]string{
		"kafka://a":                     {"a:9092"},
		"KAFKA://u:p@a:1, b,[::1]:3/\n": {"a:1", "b:9092", "[::1]:3"},
		"amqp://a":                      {"amqp://a:5672/"},
		"amqps://u:p@ss,@a,b:2/shop":    {"amqps://u:p%40ss,@a:5671/shop", "amqps://u:p%40ss,@b:2/shop"},
		"amqp://[::1]/?heartbeat=10":    {"amqp://[::1]:5672/?heartbeat=10"},

		"amqp://a?connection_timeout=90000&frame_max=8192": {"amqp://a:5672/?connection_timeout=90000"},
		"amqps://a?verify=verify_peer":                     {"amqps://a:5671/"},
		"amqp://u:p@a,amqp://b/shop":                       {"amqp://u:p@a:5672/shop", "amqp://u:p@b:5672/shop"},
		"SASL_SSL://u:p@a:1,SASL_SSL://b:2":                {"a:1", "b:2"},
		"kafka+ssl://a:1, kafka+ssl://b:2":                 {"a:1", "b:2"},
	} {
		backend, err := newBackend(raw, Config{})
		var got []string
		switch backend := backend.(type) {
		case kafka:
			got = backend.config.Brokers
		case rabbitMQ:
			got = backend.config.URLs
		}
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("%q: got %q, %v; want %q", raw, got, err, want)
		}
	}
}

func TestKafkaSchemeDecidesAboutEncryption(t *testing.T) {
	t.Parallel()
	for raw, want := range map[string]bool{
		"PLAINTEXT://a": false, "SASL_PLAINTEXT://u:p@a": false, "kafka://a?tls=true": true,
		"SSL://a": true, "SASL_SSL://u:p@a": true, "kafka+ssl://a": true, "kafka+ssl://a?tls=true": true,
	} {
		e, err := parseURL(raw)
		if err != nil || e.scheme != schemeKafka || e.encrypted != want {
			t.Errorf("%q: got scheme %q, encrypted %t, %v", raw, e.scheme, e.encrypted, err)
		}
	}
}

func TestFrameMaxReachesBothClients(t *testing.T) {
	t.Parallel()
	for _, config := range []Config{{}, {WatermillClients: true}} {
		backend, err := newBackend("amqp://a?frame_max=1048576", config)
		var got int
		switch backend := backend.(type) {
		case rabbitMQ:
			got = backend.config.Connection.FrameSize
		case watermillAMQP:
			got = backend.config.Connection.AmqpConfig.FrameSize
		}
		if err != nil || got != 1<<20 {
			t.Errorf("%T: got %d, %v", backend, got, err)
		}
	}
}

func TestInvalidURLNamesTheRemedyButNotThePassword(t *testing.T) {
	t.Parallel()
	for raw, want := range map[string]string{
		"":                      "must begin with",
		" \n":                   "SASL_SSL://; it is empty",
		`""`:                    "remove the quotes",
		`"amqp://u:s3cret@a"`:   "remove the quotes",
		"'kafka://u:s3cret@a'":  "remove the quotes",
		"u:s3cret@a:9092":       "must begin with",
		"nats://u:s3cret@a":     "must begin with",
		"amqp://u:s3cret":       "host 1",
		"amqp://u:s3cret@":      "host 1",
		"kafka://u:s3cret@a,":   "host 2",
		"kafka://a:70000":       "host 1",
		"kafka://a:1;b:2":       "host 1",
		"amqp://u:12/s3cret@a":  "percent-encode",
		"kafka://u:12?s3cret@a": "percent-encode",
		"kafka://u:s3cret%zz@a": "percent-encode",
		"kafka://a/orders":      "no path",

		"kafka://a?password=s3cret":                      `unknown URL parameter "password"`,
		"amqp://u:s3cret@a?tls=true":                     `unknown URL parameter "tls"`,
		"kafka://a?tls=true&tls=false":                   "exactly one value",
		"amqp://a?heartbeat=soon":                        "use a number",
		"amqp://u:s3cret@a?cacertfile=ca.pem":            "does not enable it",
		"amqps://a?cacertfile=missing.pem":               "missing.pem",
		"amqps://a?cacertfile=url.go":                    "PEM certificate",
		"kafka://a?tls=true&certfile=c.pem":              "certfile and keyfile",
		"kafka://a?tls=true&certfile=c.pem&keyfile=k":    "c.pem",
		"amqp://u:s3cret@a?auth_mechanism=scram-sha-512": "plain, external",
		"kafka://a?auth_mechanism=plain":                 "user:password@",
		"amqp://a?auth_mechanism=external":               "needs TLS",
		"amqp://a?connection_timeout=5s":                 "milliseconds",
		"kafka://u:s3cret@a?compression=brotli":          `compression is "brotli": use one of gzip, lz4, none, snappy, zstd`,
		"amqp://a?compression=none":                      `unknown URL parameter "compression"`,
		"amqp://a?frame_max=100":                         "4096",
		"amqps://a?verify=verify_none":                   "cacertfile",
		"amqp://a?verify=verify_peer":                    "does not enable it",
		"SASL_SSL://a":                                   "user:password@",
		"SASL_SSL://u:s3cret@a?tls=false":                "contradicts",
		"PLAINTEXT://a?tls=true":                         "contradicts",
		"amqp://u:s3cret@a,amqp://u:s3cret@b":            "list of whole URLs",
		"kafka://u:s3cret@a kafka://u:s3cret@b":          "list of whole URLs",
		"amqp://u:s3cret@a/shop,amqp://b/shop":           "list of whole URLs",
		"amqp://a:5672/, amqp://b:5672/":                 "list of whole URLs",
		"amqp://a;amqp://b":                              "list of whole URLs",
		"SSL://a,PLAINTEXT://b":                          "same scheme",
	} {
		_, err := newBackend(raw, Config{})
		if !errors.Is(err, ordering.ErrInvalidOption) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want an invalid option with %q", raw, err, want)
		} else if strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%q: the error shows the password: %v", raw, err)
		} else if strings.Count(raw, "://") < 2 && strings.Contains(err.Error(), "list of") {
			t.Errorf("%q: the error takes one URL for a list: %v", raw, err)
		}
	}
}

func TestInvalidConfigGetsTheSameErrorOnBothBrokers(t *testing.T) {
	t.Parallel()
	for want, config := range map[string]Config{
		"Shards is -1":          {Shards: -1},
		"Shards is 257":         {Shards: 257},
		`Group is "a:b"`:        {Group: "a:b"},
		"1 to 80":               {Group: strings.Repeat("g", 81)},
		"CloseTimeout is -1s":   {CloseTimeout: -time.Second},
		`topic is "new orders"`: {Topics: map[string][]string{"new orders": {"stock"}}},
		"reserved":              {Topics: map[string][]string{"amq": {"stock"}}},
		"a group in":            {Topics: map[string][]string{"orders": {""}}},
		"does not enable it":    {TLS: &tls.Config{MinVersion: tls.VersionTLS13}},
	} {
		_, onRabbitMQ := newBackend("amqp://a", config)
		_, onKafka := newBackend("kafka://a", config)
		if onRabbitMQ == nil || onKafka == nil {
			t.Fatalf("%s: got %v and %v, want two errors", want, onRabbitMQ, onKafka)
		}
		if onRabbitMQ.Error() != onKafka.Error() || !strings.Contains(onKafka.Error(), want) {
			t.Errorf("got %q and %q, want the same error with %q", onRabbitMQ, onKafka, want)
		}
	}
}

// An escaped password reaches the client unchanged. An unescaped one ends up neither in an error nor in a host name.
func FuzzPassword(f *testing.F) {
	for _, seed := range []string{"", "a@b", "1/2", "1?x=", "#", "%", "a,b:c", "://", " ü\n"} {
		f.Add(seed, "/")
		f.Add(seed, seed)
	}
	f.Fuzz(func(t *testing.T, password, vhost string) {
		const marker = "s3cret"
		e, err := parseURL("amqp://user:" + password + marker + "@host")
		if err != nil && strings.Contains(err.Error(), marker) {
			t.Fatalf("the error shows the password: %v", err)
		}
		if err == nil && !slices.Equal(e.hosts, []string{"host:5672"}) {
			t.Fatalf("hosts: %q", e.hosts)
		}
		_, _ = parseURL("kafka://" + vhost) // Arbitrary input must not panic.

		path := strings.ReplaceAll(url.PathEscape(vhost), "@", "%40")
		raw := "amqp://" + url.UserPassword("user", password).String() + "@host/" + path
		backend, err := newBackend(raw, Config{})
		rabbit, ok := backend.(rabbitMQ)
		if !ok {
			t.Fatal(err)
		}
		want, wantErr := amqp.ParseURI(raw)
		got, err := amqp.ParseURI(rabbit.config.URLs[0])
		if err != nil || wantErr != nil || got.Password != password || got.Vhost != want.Vhost {
			t.Fatalf("got %#v, %v; want %#v, %v", got, err, want, wantErr)
		}
	})
}
