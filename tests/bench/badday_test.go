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

// BenchmarkBadDay measures failures on Kafka and PostgreSQL with default settings, for today's code and the baseline.
// Run it with -benchtime 1x. docs/performance.md describes each row.
func BenchmarkBadDay(b *testing.B) {
	b.Run("healthy-single", func(b *testing.B) { healthyTraffic(b, 0) })
	b.Run("healthy-groups", func(b *testing.B) { healthyTraffic(b, 50) })
	b.Run("failing-single", func(b *testing.B) { failingTraffic(b, 0) })
	b.Run("failing-groups", func(b *testing.B) { failingTraffic(b, 50) })
	b.Run("delay", delayBehindBadMessages)
	b.Run("drain", drainHeldMessages)
	b.Run("kill", groupsAfterAKill)
}

func healthyTraffic(b *testing.B, groups int) {
	from := newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 80_000))
	compareRates(b, rounds(b),
		contender{"baseline", "", consuming(b, from, workload.Config{Groups: groups, Baseline: true}, shortWindow)},
		contender{"current", "baseline", consuming(b, from, workload.Config{Groups: groups}, shortWindow)},
	)
}

func failingTraffic(b *testing.B, groups int) {
	window := scaled(b, 4*time.Second) // Long enough for retries of held messages to compete.
	clean := newKafkaTopic(b, shards).fill(&workload.Stream{}, scaled(b, 130_000))
	failing := newKafkaTopic(b, shards).fill(&workload.Stream{Bad: 0.01}, clean.healthy)
	for baseline, name := range versions {
		config := workload.Config{Groups: groups, Baseline: baseline}
		compareRates(b, 1,
			contender{name + "-clean", "", consuming(b, clean, config, window)},
			contender{name, name + "-clean", consuming(b, failing, config, window)},
		)
	}
}

// distinctSales returns n messages, each of a new entity.
func distinctSales(n int, bad bool) []*message.Message {
	messages := make([]*message.Message, n)
	for i := range messages {
		messages[i] = workload.Sale{Entity: int64(workload.Entities + 1 + i), Version: 1, Bad: bad}.Message()
	}
	return messages
}

// delayBehindBadMessages runs its four trials at the same time, because they mostly wait.
func delayBehindBadMessages(b *testing.B) {
	limit := scaled(b, 65*time.Second)
	trials, backlogs := map[string]*trial{}, map[string][]*message.Message{}
	for baseline, version := range versions {
		for _, bad := range []int{30, 1000} {
			name, stream := fmt.Sprint(version, "-", bad), &workload.Stream{}
			trials[name] = startTrial(b, newKafkaTopic(b, 1).fill(stream, 1), workload.Config{Baseline: baseline})
			trials[name].await(countEffects, 1)
			backlogs[name] = append(distinctSales(bad, true), stream.Next(1)...)
		}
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
	for baseline, name := range versions {
		drain := func() float64 {
			t := startTrial(b, from, workload.Config{Baseline: baseline, Broken: true, Permanent: true})
			defer t.stop()
			t.service.ask(workload.CommandHeap) // It answers once its tables exist.
			t.await("SELECT COUNT(*) FROM held_messages", from.healthy)
			t.service.ask(workload.CommandRetry)
			first := t.poll(countEffects, 0, 0)
			return t.poll(countEffects, from.healthy, 10*time.Second).rateSince(first)
		}
		compareRates(b, 1,
			contender{name + "-live", "", consuming(b, from, workload.Config{Baseline: baseline}, shortWindow)},
			contender{name, name + "-live", drain},
		)
	}
}

// groupsAfterAKill compares an instance's rate before a second one joins, and 30 s after that one was killed under load.
// The versions run one after the other: a takeover in one would take processors from the measurement of the other.
func groupsAfterAKill(b *testing.B) {
	for _, baseline := range []bool{false, true} {
		name, stream := versions[baseline], &workload.Stream{}
		t := startTrial(b, newKafkaTopic(b, shards).fill(stream, scaled(b, 5000)), workload.Config{Groups: 50, Baseline: baseline})
		before := t.rateOfBurst(stream)

		victim := startService(b, t.config)
		t.await("SELECT COUNT(*) FROM handler_instances", 2)
		time.Sleep(4 * time.Second) // Kafka rebalances in two rounds of heartbeats.
		t.topic.fill(stream, scaled(b, 5000))
		victim.kill()
		killed := time.Now()

		time.Sleep(time.Until(killed.Add(scaled(b, 30*time.Second))))
		t.await(countEffects, t.topic.healthy)
		b.ReportMetric(time.Since(killed).Seconds(), "s-since-kill-"+name)
		after := t.rateOfBurst(stream)
		t.stop()
		b.ReportMetric(after, name+"/s")
		b.ReportMetric(after/before, "x-"+name)
	}
}

// rateOfBurst suspends the service while it publishes a backlog, so that publishing is not part of the rate.
func (t *trial) rateOfBurst(stream *workload.Stream) float64 {
	done := t.await(countEffects, t.topic.healthy).count
	burst := stream.Next(scaled(t.b, 60_000))
	require.NoError(t.b, t.service.cmd.Process.Signal(syscall.SIGSTOP))
	t.topic.publish(burst...)
	t.topic.healthy += len(burst)
	require.NoError(t.b, t.service.cmd.Process.Signal(syscall.SIGCONT))
	return t.rate(done, 2*time.Second)
}
