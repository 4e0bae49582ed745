package main

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

const notMeasured = "not measured"

// results has the last line of each benchmark, by its name without "Benchmark" and the number of processors.
type results struct {
	lines map[string][]string
	cpus  map[string]string // the processor on which each was measured
}

var resultLine = regexp.MustCompile(`^Benchmark(\S+?)(?:-\d+)? \d+(?: [\d.]+ \S+)+$`)

func parse(output string) (results, error) {
	r, cpu := results{lines: map[string][]string{}, cpus: map[string]string{}}, notMeasured
	for line := range strings.Lines(output) {
		fields := strings.Fields(line)
		line = strings.Join(fields, " ")
		if named, ok := strings.CutPrefix(line, "cpu: "); ok {
			cpu = named
		}
		match := resultLine.FindStringSubmatch(line)
		if match == nil || strings.HasPrefix(match[1], "Release/") { // Comparisons with earlier releases are not published.
			continue
		}
		if slices.Contains(fields, "percent") {
			return r, fmt.Errorf("%s ran with BENCH_PERCENT; measure it at full size", fields[0])
		}
		name := match[1]
		if slices.Contains(fields, "us-latency") { // The same benchmark, run with BENCH_LATENCY.
			name += "/distant"
		}
		r.lines[name], r.cpus[name] = fields, cpu
	}
	return r, nil
}

// String returns the results in the format of go test.
func (r results) String() string {
	var lines []string
	for _, cpu := range r.processors() {
		lines = append(lines, "cpu: "+cpu)
		for _, name := range r.measuredOn(cpu) {
			lines = append(lines, strings.Join(r.lines[name], " "))
		}
	}
	return strings.Join(lines, "\n") + "\n"
}

// processors begins with the one that has the most results.
func (r results) processors() []string {
	cpus := slices.Compact(slices.Sorted(maps.Values(r.cpus)))
	slices.SortStableFunc(cpus, func(a, b string) int { return len(r.measuredOn(b)) - len(r.measuredOn(a)) })
	return cpus
}

func (r results) measuredOn(cpu string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(r.cpus)), func(name string) bool { return r.cpus[name] != cpu })
}

// hardware names the usual processor, and then each other one with the benchmarks that have results from it.
func (r results) hardware() string {
	parts := r.processors()
	for i := 1; i < len(parts); i++ {
		benchmarks := r.measuredOn(parts[i])
		for j, name := range benchmarks {
			benchmarks[j], _, _ = strings.Cut(name, "/")
		}
		names := strings.Join(slices.Compact(benchmarks), "`, `")
		parts[i] = "Some or all results of `" + names + "` come from another processor: " + parts[i]
	}
	return strings.Join(parts, ".\n")
}

func (r results) value(benchmark, unit string) (float64, bool) {
	at := slices.Index(r.lines[benchmark], unit)
	if at < 1 {
		return 0, false
	}
	value, err := strconv.ParseFloat(r.lines[benchmark][at-1], 64)
	return value, err == nil
}

// counts are the units that have no decimals.
var counts = []string{"deadlocks", "round-trips"}

var placeholder = regexp.MustCompile(`\{\S+ \S+\}`)

func splitPlaceholder(match string) (benchmark, unit string) {
	benchmark, unit, _ = strings.Cut(strings.Trim(match, "{}"), " ")
	return benchmark, unit
}

// processorsOf returns the processors on which a template's figures were measured.
func (r results) processorsOf(template string) []string {
	cpus := map[string]bool{}
	for _, match := range placeholder.FindAllString(template, -1) {
		benchmark, _ := splitPlaceholder(match)
		cpus[cmp.Or(r.cpus[benchmark], notMeasured)] = true
	}
	return slices.Sorted(maps.Keys(cpus))
}

// expand replaces these parts of a template:
//   - {BENCHMARK UNIT} with that figure. The unit range-NAME is x-NAME with its interval.
//   - {cpu} with the processor of the figures since the previous {cpu}, and {cpus} with the processors of all results.
//   - A tilde with a backquote, which a raw string cannot contain.
func (r results) expand(template string) string {
	var withProcessors strings.Builder
	for _, part := range strings.SplitAfter(template, "{cpu}") {
		withProcessors.WriteString(strings.Replace(part, "{cpu}", strings.Join(r.processorsOf(part), " and "), 1))
	}
	expanded := placeholder.ReplaceAllStringFunc(withProcessors.String(), func(match string) string {
		benchmark, unit := splitPlaceholder(match)
		if name, ok := strings.CutPrefix(unit, "range-"); ok {
			return r.ratioWithRange(benchmark, name)
		}
		if limit, ok := r.value(benchmark, "over-"+unit); ok {
			return "over " + format(limit)
		}
		if value, ok := r.value(benchmark, unit); ok {
			if slices.Contains(counts, unit) {
				return formatWhole(value)
			}
			return format(value)
		}
		return notMeasured
	})
	return strings.NewReplacer("{cpus}", r.hardware(), "~", "`").Replace(expanded)
}

func (r results) ratioWithRange(benchmark, name string) string {
	median, measured := r.value(benchmark, "x-"+name)
	low, _ := r.value(benchmark, "low-"+name)
	high, _ := r.value(benchmark, "high-"+name)
	switch {
	case !measured:
		return notMeasured
	case low == high: // It had one round.
		return format(median)
	}
	return fmt.Sprintf("%s (%s to %s)", format(median), format(low), format(high))
}

func format(value float64) string {
	switch {
	case value < 0.1:
		return strconv.FormatFloat(value, 'f', 3, 64)
	case value < 9.995: // A larger value would be rounded to "10.00".
		return strconv.FormatFloat(value, 'f', 2, 64)
	}
	return formatWhole(value)
}

func formatWhole(value float64) string {
	digits := strconv.FormatFloat(value, 'f', 0, 64)
	for at := len(digits) - 3; at > 0; at -= 3 {
		digits = digits[:at] + "," + digits[at:]
	}
	return digits
}
