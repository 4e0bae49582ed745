//go:build unix

package bench_test

import (
	"encoding/json"
	"errors"
	"math/rand/v2"
	"net/http"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

// BenchmarkForGroup measures the README's set-up on subscribers from ForGroup.
func BenchmarkForGroup(b *testing.B) {
	derived, filtered := readme, readme
	derived.ForGroup, filtered.OnlySales = 1, true
	typed := derived
	typed.OnlySales = true

	b.Run("readme", func(b *testing.B) {
		localColumn.turns(onKafka, closeRounds).compare(b,
			localColumn.entrant("open", readme), localColumn.entrant("group", derived))
	})
	b.Run("type-names", func(b *testing.B) { skipTypeNames(b, typed) })
	for _, on := range bothBrokers {
		b.Run("skip-"+on.name, func(b *testing.B) {
			turns{broker: on, shards: defaultShards, rounds: mainRounds, others: 9}.compare(b,
				entrant{"filter", filtered, 300}, entrant{"types", typed, 300})
		})
		b.Run("idle-"+on.name, func(b *testing.B) { measureIdleHandlers(b, on, typed) })
	}
}

func otherEvent(typeName string) *message.Message {
	msg := workload.Sale{Entity: 1 + rand.Int64N(workload.Entities)}.Message()
	msg.Metadata[workload.TypeField] = typeName
	return msg
}

// amongOthers puts that many events of another type before each sale.
func amongOthers(sales []*message.Message, others int) []*message.Message {
	if others == 0 {
		return sales
	}
	var events []*message.Message
	for _, sale := range sales {
		for range others {
			events = append(events, otherEvent("View"))
		}
		sale.Metadata[workload.TypeField] = workload.SaleType
		events = append(events, sale)
	}
	return events
}

// skipTypeNames reports the heap before and after 100,000 events that each have a new type, and their round trips to the
// database.
func skipTypeNames(b *testing.B, config workload.Config) {
	config.Turn, config.Distance = scaled(b, 1000), time.Millisecond
	t := startTrial(b, newKafkaTopic(b, defaultShards), config)
	defer t.stop()
	heapAfter := func(turns int) float64 {
		events := make([]*message.Message, config.Turn)
		for range turns {
			for i := range events {
				events[i] = otherEvent(watermill.NewUUID())
			}
			t.topic.publish(events...)
			t.service.number()
		}
		time.Sleep(settle)
		return t.service.ask(workload.CommandHeap)
	}
	b.ReportMetric(heapAfter(10), "MiB-before")
	before := t.service.ask(workload.CommandRoundTrips)
	require.Positive(b, before, "the round trips of the start were not counted")
	b.ReportMetric(heapAfter(100), "MiB-after")
	b.ReportMetric(t.service.ask(workload.CommandRoundTrips)-before, "round-trips")
}

// measureIdleHandlers runs 25 handlers of one topic. Nothing else may create queues meanwhile.
func measureIdleHandlers(b *testing.B, on brokerKind, config workload.Config) {
	config.ForGroup = scaled(b, 25)
	groups := make([]string, config.ForGroup)
	for i := range groups {
		groups[i] = workload.Numbered(workload.AMQPGroup, i)
	}
	hasQueues, queuesBefore := on.name != onKafka.name, 0
	if hasQueues {
		queuesBefore = countQueues(b)
	}
	from := on.newTopic(b, defaultShards)
	if hasQueues {
		b.Cleanup(func() { rabbitmq.Drop(b, from.address.AMQP, from.address.Name, defaultShards, groups...) })
	}

	const events = 100 // Once every handler has skipped these, it has all of its shards.
	publish := libraryPublisher(b, from.address, groups...)
	for range events {
		require.NoError(b, publish(otherEvent("View")))
	}
	config.Turn = events * len(groups)
	t := startTrial(b, from, config)
	defer t.stop()
	t.service.number()
	time.Sleep(scaled(b, 5*time.Second))

	window, before := scaled(b, 15*time.Second), t.service.ask(workload.CommandCPU)
	time.Sleep(window)
	b.ReportMetric((t.service.ask(workload.CommandCPU)-before)/1000/window.Seconds(), "cpu-ms/s")
	b.ReportMetric(t.service.ask(workload.CommandConnections), "connections")
	b.ReportMetric(t.service.ask(workload.CommandGoroutines), "goroutines")
	b.ReportMetric(t.service.ask(workload.CommandHeap), "MiB")
	if hasQueues {
		b.ReportMetric(float64(countQueues(b)-queuesBefore), "queues")
	}
}

func countQueues(b *testing.B) int {
	url := need.Variable(b, "TEST_AMQP4_MANAGEMENT_URL") + "/api/queues?disable_stats=true"
	response := testdb.Must(http.Get(url))(b)
	var queues []struct{}
	require.NoError(b, errors.Join(json.NewDecoder(response.Body).Decode(&queues), response.Body.Close()))
	return len(queues)
}
