package kafkaprobe

import (
	"context"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
)

func TestDialThroughASilentProxyEndsAndClosesALateConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := net.Pipe()
		slow := proxyDial(func(string, string) (net.Conn, error) {
			time.Sleep(time.Hour)
			return client, nil
		})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := slow.withContext(ctx, "tcp", "kafka:9092")
		require.ErrorIs(t, err, context.DeadlineExceeded)

		require.NoError(t, server.SetReadDeadline(time.Now().Add(2*time.Hour)))
		_, err = server.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	})
}

type slowTokenProvider struct{ delay time.Duration }

func (p slowTokenProvider) Token() (*sarama.AccessToken, error) {
	time.Sleep(p.delay)
	return &sarama.AccessToken{Token: "token"}, nil
}

func TestLoginWaitsForASlowTokenProviderOnlyUntilItsContextEnds(t *testing.T) {
	config := sarama.NewConfig()
	config.Net.SASL.Enable, config.Net.SASL.Mechanism = true, sarama.SASLTypeOAuth
	config.Net.SASL.TokenProvider = slowTokenProvider{delay: time.Minute}
	options, err := OptionsFromSarama(config)
	require.NoError(t, err)
	client, err := kgo.NewClient(options...) // It connects only for a request.
	require.NoError(t, err)
	defer client.Close()
	mechanisms, ok := client.OptValue(kgo.SASL).([]sasl.Mechanism)
	require.True(t, ok)

	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, _, err := mechanisms[0].Authenticate(ctx, "kafka:9092")
		require.ErrorIs(t, err, context.DeadlineExceeded)

		_, login, err := mechanisms[0].Authenticate(t.Context(), "kafka:9092")
		require.NoError(t, err)
		require.Contains(t, string(login), "Bearer token")
	})
}
