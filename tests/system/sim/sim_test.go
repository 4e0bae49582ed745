// Package sim_test runs the real plugin, Router and SQLite under seeded faults, in virtual time. See README.md.
package sim_test

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

// frozenAfter is real time, and thousands of times what a schedule needs.
const frozenAfter = 2 * time.Minute

func TestMain(m *testing.M) {
	runtime.GOMAXPROCS(1)   // One thread is faster here, and makes a replay more likely to take the same course.
	debug.SetGCPercent(800) // The live heap is tiny.
	m.Run()
}

func TestRandomSchedules(t *testing.T) {
	first, count := env.Number(t, "SIM_SEED", 1), env.Number(t, "SIM_SCHEDULES", minSchedules)
	processes := min(count/minSchedules, env.Number(t, "SIM_PROCESSES", uint64(runtime.NumCPU())))
	if processes > 1 {
		distribute(t, first, count, processes)
		return
	}
	db := newDatabase(t)
	reached := coverage{}
	for seed := first; seed < first+count; seed++ {
		t.Run(fmt.Sprint("SIM_SEED=", seed), func(t *testing.T) { reached.add(simulate(t, db, scenarioOf(t, seed))) })
	}
	if count >= minSchedules && !t.Failed() && os.Getenv("SIM_INCIDENT") == "" {
		reached.check(t)
	}
}

// scenarioOf gives the incidents every eighth seed, in turn. SIM_INCIDENT gives all seeds to one of them.
func scenarioOf(t *testing.T, seed uint64) scenario {
	if name := os.Getenv("SIM_INCIDENT"); name != "" {
		n := slices.IndexFunc(incidents, func(i incident) bool { return i.name == name })
		require.GreaterOrEqual(t, n, 0, "SIM_INCIDENT: %q is none of the incidents in README.md", name)
		return incidents[n].scenario(seed)
	}
	if seed%incidentInterval == 0 {
		return incidents[seed/incidentInterval%uint64(len(incidents))].scenario(seed)
	}
	return randomScenario(seed)
}

// distribute splits the seeds among processes, and stops at the first failure. Threads would contend for SQLite's
// allocator, and a panic in the plugin could not be traced to its seed.
func distribute(t *testing.T, first, count, processes uint64) {
	self, err := os.Executable()
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var running sync.WaitGroup
	for n := range processes {
		from, to := first+count*n/processes, first+count*(n+1)/processes
		cmd := exec.CommandContext(ctx, self, "-test.v", "-test.failfast", "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), "SIM_PROCESSES=1", fmt.Sprint("SIM_SEED=", from), fmt.Sprint("SIM_SCHEDULES=", to-from))
		running.Go(func() {
			output, err := cmd.CombinedOutput()
			if err == nil {
				t.Logf("seeds %d to %d pass, in %v of CPU time", from, to-1, cmd.ProcessState.UserTime().Round(time.Second))
			} else if ctx.Err() == nil {
				stop()
				lastSchedule, _, _ := bytes.Cut(output[max(0, bytes.LastIndex(output, []byte("=== RUN"))):], []byte("    --- PASS"))
				t.Errorf("%v\n%s", err, lastSchedule)
			}
		})
	}
	running.Wait()
}

// simulate plays a scenario and checks the guarantees. If the test fails, now or later, it prints the history.
func simulate(t *testing.T, db *database, s scenario) outcome {
	t.Helper()
	db.reset(t)
	h := &history{}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("%v\n%v", s, h)
		}
	})
	watchdog := time.AfterFunc(frozenAfter, func() { abort(s, h, "virtual time is frozen: a goroutine spins or waits for a mutex") })
	defer watchdog.Stop()

	var result outcome
	synctest.Test(t, func(t *testing.T) { result = newWorld(t, db, s, h).run() })
	if err := result.check(); err != nil {
		t.Fatal(err)
	}
	return result
}

// abort ends the process with the stacks of all goroutines. A test cannot leave a bubble in which something hangs.
func abort(s scenario, h *history, reason string) {
	debug.SetTraceback("all")
	panic(fmt.Sprintf("%s\n%v\n%v", reason, s, h))
}
