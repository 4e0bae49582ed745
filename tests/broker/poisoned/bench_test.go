package poisoned_test

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

// BenchmarkRepair lists, requeues and discards BENCH_DEAD_LETTERS dead letters of 10 KiB and of different keys, with the
// broker 20 ms away.
func BenchmarkRepair(b *testing.B) {
	most := int(env.Number(b, "BENCH_DEAD_LETTERS", 20_000))
	released := releasedCommand(b)
	testdb.Must(released())(b)
	for _, p := range []struct {
		name    string
		program func() (string, error)
		count   int
	}{{"today", poisonedProgram, most}, {string(baseline.Last), released, most}} {
		for _, s := range []setUp{shardsOn4, kafka} {
			for _, action := range []string{"list", "requeue", "discard"} {
				b.Run(p.name+"/"+string(s.server)+"/"+action, func(b *testing.B) {
					measure(b, s, p.program, action, incident{count: p.count, perOrder: 1, bytes: 10 << 10})
				})
			}
		}
		b.Run(p.name+"/amqp4/list-8MB", func(b *testing.B) {
			measure(b, quorumOn4, p.program, "list", incident{count: 32, perOrder: 1, bytes: 8e6})
		})
	}
}

// measure reports the time, the round trips and the peak memory of one run.
func measure(b *testing.B, s setUp, program func() (string, error), action string, in incident) {
	r := newRig(b, s)
	r.createTopics(r.topic, r.poisonTopic)
	r.store(in)
	far := r.newLink(20*time.Millisecond, 0)
	args := []string{action, "--json", "--url", far.url}
	if action != "list" {
		args = append(args, "--all", "--yes")
	}
	var output, notices strings.Builder
	cmd := r.command(program, args...)
	cmd.Stdout, cmd.Stderr = &output, &notices
	start := time.Now()
	require.NoError(b, cmd.Start())
	peak := make(chan float64, 1)
	go func() { peak <- watchMemory(cmd.Process.Pid) }()
	require.NoError(b, cmd.Wait(), &notices)
	b.ReportMetric(time.Since(start).Seconds(), "s")
	b.ReportMetric(float64(in.count), "dead-letters")
	b.ReportMetric(float64(far.trips.Load()), "round-trips")
	b.ReportMetric(<-peak, "peak-MiB")
	b.ReportMetric(0, "ns/op")

	require.Equal(b, in.count, strings.Count(output.String(), `"uuid":"event-`))
	if action != "list" {
		require.Empty(b, r.joinedUUIDs(r.poisonTopic))
	}
}

// watchMemory returns a Linux process's peak resident memory once it has ended. Its rusage would include the parent's.
func watchMemory(pid int) (mebibytes float64) {
	for ; ; time.Sleep(10 * time.Millisecond) {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		_, peak, _ := strings.Cut(string(status), "VmHWM:")
		var kibibytes float64
		if _, err := fmt.Sscan(peak, &kibibytes); err != nil {
			return mebibytes
		}
		mebibytes = kibibytes / 1024
	}
}
