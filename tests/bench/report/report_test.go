package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const root = "../../.."

func read(t *testing.T, dir, name string) string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(dir, name))
	require.NoError(t, err)
	return string(content)
}

func TestPublishedFiguresMatchTheResults(t *testing.T) {
	r, err := parse(read(t, root, base+".txt"))
	require.NoError(t, err)
	files, err := render(root, r)
	require.NoError(t, err)
	for path, content := range files {
		require.Equal(t, content, read(t, root, path), "%s is out of date; run: go run ./tests/bench/report < /dev/null", path)
	}
}

func TestLaterRunsReplaceOnlyTheirOwnResults(t *testing.T) {
	dir := t.TempDir()
	for path := range pages {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(path)), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(dir, path), []byte(read(t, root, path)), 0o600))
	}
	report := func(output string) error { return run(dir, strings.NewReader(output)) }
	require.NoError(t, report("BenchmarkOutbox/refused-2 \t 1\t 15.00 over-s-current\n"+
		"BenchmarkOutbox/throughput-2 1 100 baseline/s 200 current/s\n"))
	require.NoError(t, report("BenchmarkOutbox/throughput-8 1 12345 current/s\n"))
	require.ErrorContains(t, report("BenchmarkOutbox/refused-2 1 5 percent 9 s-current\n"), "BENCH_PERCENT")

	require.Contains(t, read(t, dir, regressionPage), "| over 15 |")
	require.Contains(t, read(t, dir, regressionPage), "| 12,345 |")
	require.Contains(t, read(t, dir, regressionPage), "| not measured |")
}

func TestEachResultKeepsItsProcessor(t *testing.T) {
	r, err := parse("cpu: old\nBenchmarkA 1 1 s\nBenchmarkB 1 1 s\nBenchmarkC 1 1 s\nBenchmarkD/x 1 1 s\n" +
		"cpu: new\nBenchmarkD/x 1 2 s\nBenchmarkD/y 1 2 s\n")
	require.NoError(t, err)
	stored, err := parse(r.String())
	require.NoError(t, err)
	require.Equal(t, "old.\nSome or all results of `D` come from another processor: new", stored.expand("{cpus}"))
	require.Equal(t, "1.00 1.00 old; 2.00 new; 1.00 2.00 new and old",
		stored.expand("{A s} {B s} {cpu}; {D/x s} {cpu}; {C s} {D/y s} {cpu}"))
}

func TestRatioOfSeveralRoundsHasItsRange(t *testing.T) {
	r, err := parse("BenchmarkA-2 1 2.2 x-groups 1.8 low-groups 2.5 high-groups 6 x-batch 6 low-batch 6 high-batch")
	require.NoError(t, err)
	require.Equal(t, "2.20 (1.80 to 2.50); 6.00; not measured", r.expand("{A range-groups}; {A range-batch}; {A range-other}"))
}

func TestEachTableForUsersNamesItsOneProcessor(t *testing.T) {
	r, err := parse(read(t, root, base+".txt"))
	require.NoError(t, err)
	for _, page := range []string{"README.md", base + ".md"} {
		for name, template := range pages[page] {
			parts := strings.Split(template, "{cpu}")
			require.Len(t, parts, 1+strings.Count(template, "\n|---"), "%s: each table needs its {cpu}", name)
			for _, table := range parts[:len(parts)-1] {
				require.Len(t, r.processorsOf(table), 1, "%s mixes processors: measure all of its benchmarks again", name)
			}
		}
	}
}

func TestCountsAndFiguresThatRoundToTenHaveNoDecimals(t *testing.T) {
	r, err := parse("BenchmarkA-2 1 9.998 with/s 9.99 without/s 0 deadlocks")
	require.NoError(t, err)
	require.Equal(t, "10; 9.99; 0", r.expand("{A with/s}; {A without/s}; {A deadlocks}"))
}

func FuzzResultsSurviveBeingStored(f *testing.F) {
	f.Add("cpu: x\nBenchmarkHeap-2 \t1\t 3.5 MiB\nBenchmarkHeap 1 2 us-latency\nBenchmarkHeap\nPASS")
	f.Fuzz(func(t *testing.T, output string) {
		r, err := parse(output)
		if err != nil {
			return
		}
		again, err := parse(r.String())
		require.NoError(t, err)
		require.Equal(t, r, again)
	})
}
