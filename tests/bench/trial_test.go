//go:build unix

package bench_test

import (
	"cmp"
	"database/sql"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

const (
	warmUp       = 500 * time.Millisecond
	shortWindow  = 1500 * time.Millisecond
	pollInterval = 50 * time.Millisecond
)

// versions names the two builds in metrics, by workload.Config.Baseline.
var versions = map[bool]string{false: "current", true: "baseline"}

// scaled applies BENCH_PERCENT, which shrinks the benchmarks to check that they work.
func scaled[N int | time.Duration](b *testing.B, n N) N {
	percent := env.Number(b, "BENCH_PERCENT", 100)
	if percent != 100 {
		b.ReportMetric(float64(percent), "percent") // The report refuses such results.
	}
	return max(1, n*N(percent)/100)
}

// roundsOr returns BENCH_ROUNDS, or else the benchmark's own number.
func roundsOr(b *testing.B, own int) int {
	return max(1, int(env.Number(b, "BENCH_ROUNDS", uint64(own))))
}

func rounds(b *testing.B) int { return roundsOr(b, 3) }

// headlineRounds is for the main comparisons. Nine rounds are the fewest whose interval leaves out the
// best and the worst one.
func headlineRounds(b *testing.B) int { return roundsOr(b, 9) }

// longRounds is for runs that take many seconds each.
func longRounds(b *testing.B) int { return roundsOr(b, 1) }

// trial is one run of the service, on new tables and as a new consumer group.
type trial struct {
	b       *testing.B
	config  workload.Config
	topic   *topic
	db      *sql.DB
	service *process
}

func newTrial(b *testing.B, from *topic, config workload.Config) *trial {
	b.ReportMetric(0, "ns/op")
	var database *testdb.Database
	storage := ""
	if config.MariaDB {
		database = testdb.Create(b, testdb.MySQLParseTime)
		if config.LevelInDSN {
			database = database.AtReadCommitted(b)
		}
	} else {
		database, storage = testdb.Create(b, testdb.PGX), " WITH (fillfactor = 50)"
	}
	if config.LockTimeout {
		database = database.With(b, "lock_timeout", "5s")
	}
	config.Mode = cmp.Or(config.Mode, workload.Plugin)
	config.DSN, config.Group, config.Topic = database.DSN, database.Name, from.address
	db := database.Open(b)
	testdb.Exec(b, db, "CREATE TABLE stock (id bigint PRIMARY KEY, sold bigint NOT NULL, version bigint NOT NULL, gaps bigint NOT NULL)"+storage)
	testdb.Exec(b, db, "INSERT INTO stock SELECT i, 0, 0, 0 FROM "+testdb.Numbers(workload.Entities))
	testdb.Exec(b, db, "CREATE TABLE done (id varchar(40) PRIMARY KEY)")
	if config.JournalRows() > 0 {
		testdb.Exec(b, db, "CREATE TABLE journal (entity bigint NOT NULL, version bigint NOT NULL)")
	}
	return &trial{b: b, config: config, topic: from, db: db}
}

func startTrial(b *testing.B, from *topic, config workload.Config) *trial {
	t := newTrial(b, from, config)
	t.service = startService(b, t.config)
	return t
}

// stop kills the service and checks that each entity has had its events once and in order.
func (t *trial) stop() {
	t.service.kill()
	wrong := t.count("SELECT COUNT(*) FROM stock WHERE gaps <> 0 OR sold <> version")
	require.Zero(t.b, wrong, "entities with a lost, doubled or reordered effect (%s)", versions[t.config.Baseline])
	if inserts := t.config.JournalRows(); inserts > 0 {
		require.Equal(t.b, inserts*t.count(countEffects), t.count("SELECT COUNT(*) FROM journal"), "rows in journal")
	}
}

func (t *trial) count(query string) int { return testdb.Count(t.b, t.db, query) }

const countEffects = "SELECT SUM(sold) FROM stock"

// sample is the result of a counting query at one time.
type sample struct {
	at    time.Time
	count int
}

func (s sample) rateSince(first sample) float64 {
	return float64(s.count-first.count) / s.at.Sub(first.at).Seconds()
}

// poll runs query until it returns at least want, or the time is over.
func (t *trial) poll(query string, want int, limit time.Duration) sample {
	deadline := time.Now().Add(limit)
	for {
		s := sample{time.Now(), t.count(query)}
		if s.count >= want || s.at.After(deadline) || t.b.Failed() {
			return s
		}
		time.Sleep(pollInterval)
	}
}

func (t *trial) await(query string, want int) sample {
	s := t.poll(query, want, patience)
	require.GreaterOrEqual(t.b, s.count, want, query)
	return s
}

// drain waits for the effects of the whole backlog, and returns their rate from the first one to the last.
func (t *trial) drain() float64 {
	first := t.await(countEffects, 1)
	return t.await(countEffects, t.topic.healthy).rateSince(first)
}

// steadyRate returns the committed effects a second during a window of the backlog that follows the first done
// messages. It leaves out a warm-up, and the last tenth, in which shards run empty. Prefer [trial.drain]: a window is
// for set-ups that change over time, such as one with retries.
func (t *trial) steadyRate(done int, window time.Duration) float64 {
	backlog := t.topic.healthy - done
	t.await(countEffects, done+1)
	first := t.poll(countEffects, done+backlog/5, warmUp)
	return t.poll(countEffects, done+backlog*9/10, window).rateSince(first)
}

// draining returns a function that times one run over the whole backlog of a topic.
func draining(b *testing.B, from *topic, config workload.Config) func() float64 {
	return func() float64 {
		t := startTrial(b, from, config)
		defer t.stop()
		return t.drain()
	}
}

// consuming is [draining] for a [trial.steadyRate].
func consuming(b *testing.B, from *topic, config workload.Config, window time.Duration) func() float64 {
	return func() float64 {
		t := startTrial(b, from, config)
		defer t.stop()
		return t.steadyRate(0, window)
	}
}

// contender is one of several set-ups whose rates are compared.
type contender struct {
	name, against string
	rate          func() float64
}

// compareRates lets the contenders take turns, in alternating order. It reports the median rate as "NAME/s", and the
// ratio to the other contender in the same round as [reportRatio] does. It returns the rates of each round by name.
func compareRates(b *testing.B, rounds int, contenders ...contender) map[string][]float64 {
	rates := map[string][]float64{}
	for range rounds {
		for _, c := range contenders {
			rates[c.name] = append(rates[c.name], c.rate())
		}
		slices.Reverse(contenders)
	}
	for _, c := range contenders {
		b.ReportMetric(median(slices.Clone(rates[c.name])), c.name+"/s")
		if c.against != "" {
			reportRatio(b, c.name, rates[c.name], rates[c.against])
		}
	}
	return rates
}

// reportRatio divides the results of each round. It reports the median of those ratios as "x-NAME", and the interval
// of that median as "low-NAME" and "high-NAME".
func reportRatio(b *testing.B, name string, results, others []float64) {
	ratios := make([]float64, len(results))
	for round := range results {
		ratios[round] = results[round] / others[round]
	}
	slices.Sort(ratios)
	outliers := outsideOfInterval(len(ratios))
	b.ReportMetric(ratios[outliers], "low-"+name)
	b.ReportMetric(ratios[len(ratios)-1-outliers], "high-"+name)
	b.ReportMetric(median(ratios), "x-"+name)
}

// outsideOfInterval returns how many of the sorted rounds can be dropped at each end, so that the rest still enclose the
// true median with 95% confidence. This is the sign test, which assumes nothing about the distribution. Below six
// rounds no interval has that confidence, and the whole range is used.
func outsideOfInterval(rounds int) int {
	exactly := math.Pow(0.5, float64(rounds)) // the probability that exactly k rounds are below the true median
	for k, atMost := 0, exactly; ; k++ {
		if 2*atMost > 0.05 {
			return max(k-1, 0)
		}
		exactly *= float64(rounds-k) / float64(k+1)
		atMost += exactly
	}
}

func TestMedianOfAnEvenNumberOfRoundsFavoursNeitherSide(t *testing.T) {
	require.Equal(t, 2.5, median([]float64{9, 2, 3, 1}))
	require.Equal(t, 3.0, median([]float64{9, 2, 3}))
}

func TestIntervalOfTheMedianFollowsTheSignTest(t *testing.T) {
	for rounds, want := range map[int]int{1: 0, 3: 0, 8: 0, 9: 1, 12: 2, 15: 3, 20: 5} {
		require.Equal(t, want, outsideOfInterval(rounds), "%d rounds", rounds)
	}
}

// reportDelay reports "s-NAME", or "over-s-NAME" if the wait was given up.
func reportDelay(b *testing.B, name string, seconds float64, limit time.Duration) {
	if seconds >= limit.Seconds() {
		b.ReportMetric(limit.Seconds(), "over-s-"+name)
	} else {
		b.ReportMetric(seconds, "s-"+name)
	}
}
