package broker

import (
	"context"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
)

// Kafka passes over a strategy that a member offers twice.
func TestFurtherStrategiesAreOfferedOnlyBesideTheDefault(t *testing.T) {
	offered := func(adjust func(*sarama.Config)) (names []string) {
		backend, err := newBackend("kafka://localhost", Config{WatermillClients: true, WatermillKafka: adjust})
		require.NoError(t, err)
		for _, strategy := range backend.(watermillKafka).settings.Consumer.Group.Rebalance.GroupStrategies {
			names = append(names, strategy.Name())
		}
		return names
	}
	require.Equal(t, []string{"range", "roundrobin", "sticky"}, offered(nil))
	require.Equal(t, []string{"roundrobin"}, offered(func(c *sarama.Config) {
		c.Consumer.Group.Rebalance.GroupStrategies[0] = sarama.NewBalanceStrategyRoundRobin()
	}))
	require.Equal(t, []string{"range"}, offered(func(c *sarama.Config) {
		c.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{sarama.NewBalanceStrategyRange()}
	}))
	require.Equal(t, []string{"range", "roundrobin"}, offered(func(c *sarama.Config) {
		c.Consumer.Group.Member.UserData = []byte("zone-a")
	}))
}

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

func TestPoisonQueueDialsFromSaramasLocalAddress(t *testing.T) {
	server, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { _ = server.Close() }()
	// The server has taken this address, so a client that uses it cannot bind.
	config := Config{Group: "stock", WatermillClients: true}
	config.WatermillKafka = func(c *sarama.Config) { c.Net.LocalAddr = server.Addr() }
	queue, err := NewPoisonQueue("kafka://"+server.Addr().String(), config, "poison", PoisonOptions{})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	_, err = queue.Discard(ctx, nil, RepairOptions{})
	require.ErrorContains(t, err, "bind")
}
