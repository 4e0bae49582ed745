package main

import (
	"os"
	"runtime"
	"runtime/metrics"
	"runtime/pprof"
	"syscall"
	"time"
)

// cpuMicros returns the processor time that the process has used.
func cpuMicros() float64 {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return float64(time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Microseconds())
}

func allocations() float64 {
	samples := []metrics.Sample{{Name: "/gc/heap/allocs:objects"}, {Name: "/gc/heap/tiny/allocs:objects"}}
	metrics.Read(samples)
	return float64(samples[0].Value.Uint64() + samples[1].Value.Uint64())
}

// sockets returns how many the process has open.
func sockets() (open int) {
	for _, entry := range must(os.ReadDir("/dev/fd")) {
		if info, err := os.Stat("/dev/fd/" + entry.Name()); err == nil && info.Mode().Type() == os.ModeSocket {
			open++
		}
	}
	return open
}

// profile writes path.cpu and path.allocs for the next two seconds.
func profile(path string) {
	cpu, allocs := must(os.Create(path+".cpu")), must(os.Create(path+".allocs")) //nolint:gosec // The caller chooses it.
	check(pprof.StartCPUProfile(cpu))
	time.Sleep(2 * time.Second)
	pprof.StopCPUProfile()
	runtime.GC()
	check(pprof.Lookup("allocs").WriteTo(allocs, 0))
	check(cpu.Close())
	check(allocs.Close())
}
