package broker

import (
	"context"
	"net"
	"testing"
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
