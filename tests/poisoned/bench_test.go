package poisoned_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

// BenchmarkRepair lists dead letters of 10 KiB, requeues the middle one, and requeues the rest. It reports the seconds for
// a tenth of BENCH_DEAD_LETTERS and for all, their ratio, and the program's peak memory.
func BenchmarkRepair(b *testing.B) {
	most := int(env.Number(b, "BENCH_DEAD_LETTERS", 20_000))
	for _, p := range []struct {
		name    string
		program func() (string, error)
	}{{"command", poisonedProgram}, {"recipe", recipeProgram}} {
		for _, s := range []setUp{shardsOn4, kafka} {
			b.Run(p.name+"/"+string(s.server), func(b *testing.B) {
				few, _ := measureRepair(newRig(b, s), p.program, most/10)
				many, peak := measureRepair(newRig(b, s), p.program, most)
				for i, step := range []string{"list", "one", "all"} {
					b.ReportMetric(few[i], fmt.Sprintf("%s-%d-s", step, most/10))
					b.ReportMetric(many[i], fmt.Sprintf("%s-%d-s", step, most))
					b.ReportMetric(many[i]/few[i], step+"-ratio")
				}
				b.ReportMetric(peak, "peak-MiB")
				b.ReportMetric(0, "ns/op")
			})
		}
	}
}

func measureRepair(r *rig, program func() (string, error), count int) (seconds []float64, peakMiB float64) {
	r.create(r.topic, r.poisonTopic)
	random := rand.NewChaCha8([32]byte{})
	for start := 0; start < count; start += 100 {
		var batch []*message.Message
		for i := start; i < min(start+100, count); i++ {
			msg := r.failed(event(fmt.Sprint("event-", i), fmt.Sprint("order-", i%1000)))
			msg.Payload = make([]byte, 10<<10)
			_, _ = random.Read(msg.Payload[:2<<10]) // It compresses about as well as JSON.
			batch = append(batch, msg)
		}
		require.NoError(r, r.publisher.Publish(r.poisonTopic, batch...))
	}
	timed := func(args ...string) string {
		var output strings.Builder
		cmd := r.command(program, args...)
		cmd.Stdout, cmd.Stderr = &output, &output
		start := time.Now()
		require.NoError(r, cmd.Start())
		peak := make(chan float64, 1)
		go func() { peak <- watchMemory(cmd.Process.Pid) }()
		require.NoError(r, cmd.Wait(), "%.2000s", &output)
		seconds = append(seconds, time.Since(start).Seconds())
		peakMiB = max(peakMiB, <-peak)
		return output.String()
	}
	require.Equal(r, count, strings.Count(timed("list"), "event-"))
	require.Contains(r, timed("requeue", fmt.Sprint("event-", count/2)), "Requeued 1 ")
	require.Contains(r, timed("requeue", "--all", "--yes"), fmt.Sprintf("Requeued %d ", count-1))
	return seconds, peakMiB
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
