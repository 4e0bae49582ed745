//go:build unix

package bench_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// BenchmarkBadDay measures failures on Kafka and PostgreSQL with default settings. Run it with -benchtime 1x.
// README.md describes each row.
func BenchmarkBadDay(b *testing.B) {
	b.Run("failing-single", func(b *testing.B) { failingTraffic(b, 0) })
	b.Run("failing-groups", func(b *testing.B) { failingTraffic(b, 50) })
	b.Run("delay", delayBehindBadMessages)
	b.Run("drain", drainHeldMessages)
	b.Run("kill", groupsAfterAKill)
}

func failingTraffic(b *testing.B, groups int) {
	window := scaled(b, 4*time.Second) // Long enough for retries of held messages to compete.
	clean := newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 130_000))
	failing := newKafkaTopic(b, shards).fill(&workload.Stream{Bad: 0.01}, clean.healthy)
	config := workload.Config{Groups: groups}
	compareRates(b, 1,
		contender{"clean", "", consuming(b, clean, config, window)},
		contender{"current", "clean", consuming(b, failing, config, window)},
	)
}

// distinctSales returns n messages, each of a new entity.
func distinctSales(n int, bad bool) []*message.Message {
	messages := make([]*message.Message, n)
	for i := range messages {
		messages[i] = workload.Sale{Entity: int64(workload.Entities + 1 + i), Version: 1, Bad: bad}.Message()
	}
	return messages
}

// delayBehindBadMessages runs its trials at the same time, because they mostly wait.
func delayBehindBadMessages(b *testing.B) {
	limit := scaled(b, 65*time.Second)
	trials, backlogs := map[string]*trial{}, map[string][]*message.Message{}
	for _, bad := range []int{30, 1000} {
		name, stream := fmt.Sprint("current-", bad), &workload.Stream{}
		trials[name] = startTrial(b, newKafkaTopic(b, 1).fill(stream, 1), workload.Config{})
		trials[name].await(countEffects, 1)
		backlogs[name] = append(distinctSales(bad, true), stream.Next(1)...)
	}
	published := time.Now()
	for name, t := range trials {
		t.topic.publish(backlogs[name]...)
	}
	for len(trials) > 0 {
		time.Sleep(2 * pollInterval)
		for name, t := range trials {
			if t.count(countEffects) == 2 || time.Since(published) > limit {
				reportDelay(b, name, time.Since(published).Seconds(), limit)
				t.stop()
				delete(trials, name)
			}
		}
	}
}

func drainHeldMessages(b *testing.B) {
	from := newKafkaTopic(b, shards)
	from.healthy = scaled(b, 20_000)
	from.publish(distinctSales(from.healthy, false)...)
	drain := func() float64 {
		t := startTrial(b, from, workload.Config{Broken: true, Permanent: true})
		defer t.stop()
		t.service.ask(workload.CommandHeap) // It answers once its tables exist.
		t.await("SELECT COUNT(*) FROM held_messages", from.healthy)
		t.service.ask(workload.CommandRetry)
		first := t.poll(countEffects, 0, 0)
		return t.poll(countEffects, from.healthy, 10*time.Second).rateSince(first)
	}
	compareRates(b, 1,
		contender{"live", "", consuming(b, from, workload.Config{}, shortWindow)},
		contender{"current", "live", drain},
	)
}

// groupsAfterAKill compares an instance's rate before a second one joins, and 30 s after that one was killed under load.
func groupsAfterAKill(b *testing.B) {
	stream := &workload.Stream{}
	t := startTrial(b, newKafkaTopic(b, shards).fill(stream, scaled(b, 5000)), workload.Config{Groups: 50})
	before := t.rateOfBurst(stream)

	victim := startService(b, t.config)
	t.await("SELECT COUNT(*) FROM handler_reports", 2)
	time.Sleep(4 * time.Second) // Kafka rebalances in two rounds of heartbeats.
	t.topic.fill(stream, scaled(b, 5000))
	victim.kill()
	killed := time.Now()

	time.Sleep(time.Until(killed.Add(scaled(b, 30*time.Second))))
	t.await(countEffects, t.topic.healthy)
	b.ReportMetric(time.Since(killed).Seconds(), "s-since-kill")
	after := t.rateOfBurst(stream)
	t.stop()
	b.ReportMetric(after, "current/s")
	b.ReportMetric(after/before, "x-current")
}

// rateOfBurst suspends the service while it publishes a backlog, so that publishing is not part of the rate.
func (t *trial) rateOfBurst(stream *workload.Stream) float64 {
	done := t.await(countEffects, t.topic.healthy).count
	burst := stream.Next(scaled(t.b, 60_000))
	require.NoError(t.b, t.service.cmd.Process.Signal(syscall.SIGSTOP))
	t.topic.publish(burst...)
	t.topic.healthy += len(burst)
	require.NoError(t.b, t.service.cmd.Process.Signal(syscall.SIGCONT))
	return t.steadyRate(done, 2*time.Second)
}
