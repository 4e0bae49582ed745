package telemetry_test

import (
	"bytes"
	"net/url"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// RabbitMQ deletes the exchange for heartbeats with its last instance, even if another has just declared it.
func TestInstanceThatJoinsAsTheLastOneLeavesLogsNoError(t *testing.T) {
	t.Parallel()
	d := newDeployment(t, services.AMQP4, broker.Config{Shards: 1, WatermillClients: true})
	d.publish(oneEvent(healthy))
	old := d.start()
	d.awaitEffects(1)

	address := must(url.Parse(d.url))(t)
	network := proxy.New(t, address.Host)
	address.Host = network.Address
	queueBind, stopped := []byte{0, 50, 0, 20}, make(chan struct{})
	var isBinding atomic.Bool
	network.FilterRequests(func(data []byte) bool {
		if bytes.Contains(data, queueBind) && bytes.Contains(data, []byte(".m.")) && !isBinding.Swap(true) {
			old.stop()
			close(stopped)
		}
		return true
	})
	behindProxy := *d
	behindProxy.url = address.String()
	behindProxy.start()
	wait.Receive(t, "the old instance to stop while the new one binds its queue", stopped)

	d.publish(oneEvent(healthy))
	d.awaitEffects(2)
	require.NotContains(t, d.log(), "level=ERROR")
}
