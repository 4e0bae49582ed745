package accounting_test

import (
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/ports"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/alerts"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// RabbitMQ 4 drops a message of a default quorum queue after 20 nacks, and watermill-amqp's own subscriber passes on
// every nack. The service is scraped all the while, in real time.
func TestOutageOfTenMinutesLosesNothingAndFiresAnAlert(t *testing.T) {
	t.Parallel()
	onlyIfLong(t)
	eachSetup(t, []setup{
		{services.AMQP4, unchangedQuorum, observedPlain, twoTables},
		{services.Kafka, byURL, observedPlain, allTables},
		{services.AMQP4, quorumQueue, observedStack, allTables},
	}, func(t *trial) {
		waiting, poisoned := "DependencyIsUnavailable", "MessageWasPoisoned"
		if t.protection.isWatermills {
			waiting, poisoned = "AttemptsMakeNoProgress", "AttemptsFail"
		}
		metrics := t.startScraped()
		t.throughOutage(func() { metrics.Record(10 * time.Minute) })
		metrics.RequireFired(waiting)

		t.send(t.traffic.add(1, 9, failing))
		metrics.Record(3 * time.Minute)
		metrics.RequireFiring(poisoned)
		t.repairAndAccountForAll()
		t.checkPoisonLog()
	})
}

// RabbitMQ closes the channel of a consumer that keeps a message for too long. It looks for those once a minute.
func TestOutageBeyondTheConsumerTimeoutLosesNothing(t *testing.T) {
	t.Parallel()
	onlyIfLong(t)
	timedOut := regexp.MustCompile(`delivery acknowledgement .* timed out|Cannot nack message.*channel/connection is not open`)
	eachSetup(t, []setup{
		{services.AMQP4, unchangedQuorum, plain, twoTables},
		{services.AMQP4, quorumQueue, plain, twoTables},
		{services.AMQP4, byURL, plain, twoTables},
		{services.AMQP4, byURL, serial, twoTables},
	}, func(t *trial) {
		t.broker.setPolicy(`{"consumer-timeout": 20000}`)
		t.start()
		t.throughOutage(func() { time.Sleep(200 * time.Second) })
		t.repairAndAccountForAll()
		t.checkPoisonLog()
		timeouts := len(timedOut.FindAllString(strings.Join(t.stopAll(), "\n"), -1))
		require.Positive(t, timeouts, "the broker must have closed a channel")
		t.Logf("%d log lines report a closed channel", timeouts)
	})
}

func onlyIfLong(t *testing.T) {
	if !need.Long() {
		t.Skip("it waits for minutes; set TEST_LONG=1")
	}
}

// throughOutage takes the database away from a working service until wait returns. All events must then take effect.
func (t *trial) throughOutage(wait func()) {
	add := t.traffic.add
	first := add(1, 1, healthy)
	t.send(first, add(2, 1, flaky))
	t.awaitEffects(t.traffic.predict(rejectStale))

	t.databaseProxy.Refuse(true)
	t.send(add(1, 2, healthy), first, add(1, 3, flaky), add(2, 2, healthy), add(3, 1, healthy))
	wait()
	t.databaseProxy.Refuse(false)
	t.awaitEffects(t.traffic.predict(rejectStale))
}

// startScraped starts an instance that serves metrics.
func (t *trial) startScraped() *alerts.Recording {
	t.metricsAddress = ports.Reserve(t)
	t.start()
	prometheus := http.Client{Timeout: 10 * time.Second}
	return alerts.NewRecording(t.T, func() string {
		response := must(prometheus.Get("http://" + t.metricsAddress + "/metrics"))(t)
		defer func() { _ = response.Body.Close() }()
		return string(must(io.ReadAll(response.Body))(t))
	})
}
