package accounting_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Two instances run the last release. One at a time, and under traffic, they are replaced by the current set-up, and then
// by the release again.
func TestRollingDeployFromTheLastReleaseAndBackKeepsOrder(t *testing.T) {
	t.Parallel()
	services.Value(t, services.Postgres)
	setups := []setup{{services.AMQP4, byURL, plain, twoTables}}
	if need.Long() {
		setups = append(setups,
			setup{services.AMQP, byURL, plain, allTables}, setup{services.AMQP4, watermillAMQP.withPrefetch(100), plain, allTables},
			setup{services.Kafka, byURL, plain, twoTables}, setup{services.Kafka, watermillKafka, plain, allTables},
			setup{services.AMQP4, byURL, joined, twoTables}, setup{services.Kafka, byURL, joined, twoTables})
	}
	oldBinary := buildService(t, baseline.Last.SharedCheckout(t), setups) // It has the same excerpts, from the release's manual.

	eachSetup(t, setups, func(t *trial) {
		running := []*child.Process{t.startAs(oldBinary, t.setup), t.startAs(oldBinary, t.setup)}
		stage := 0
		deploy := func(binary string) {
			for i, instance := range running {
				stage++
				wait := t.startSending(t.deployStage(stage), 100*time.Millisecond)
				running[i] = t.startAs(binary, t.setup)
				instance.Terminate()
				wait()
			}
		}
		t.send(t.deployStage(stage)...)
		t.awaitEffects(t.traffic.predict(rejectStale))
		deploy(t.binary)
		t.whileEntitiesRunInParallel(func() {})
		deploy(oldBinary)
		t.send(t.deployStage(stage + 1)...)
		t.repairAndAccountForAll()
		t.checkOrder()
	})
}

// deployStage returns events of 32 orders that all stages share, and duplicates of the earlier stages' events. It also
// has bad events, of which one is overtaken, and the others are their order's last.
func (t *trial) deployStage(stage int) (events []event) {
	const orders = 32
	for _, earlier := range t.traffic {
		if earlier.id%5 == 0 && !earlier.isBad() {
			events = append(events, earlier)
		}
	}
	add, version := t.traffic.add, 10*stage
	events = append(events, add(stage, version+1, permanent))
	for order := range orders {
		events = append(events, add(order, version+3, healthy), add(order, version+2, healthy), add(order, version+4, flaky))
		if order%4 == 0 {
			events = append(events, add(orders*(1+stage)+order, 1, permanent))
		}
	}
	return events
}
