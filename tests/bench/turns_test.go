//go:build unix

package bench_test

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// The numbers of rounds are fixed, because stopping once a result looks good would bias it.
const (
	closeRounds = 60 // for ratios in which a twentieth matters
	mainRounds  = 36
	sideRounds  = 12

	// roundsPerProcess keeps one lucky process from deciding a result, and bounds the growth of the tables.
	roundsPerProcess = 12
)

// settle is the time that the servers get to finish the work of one step before the next begins.
const settle = 20 * time.Millisecond

// turns compares services that stay running, and drain short backlogs in turn. A virtual machine's speed drifts within
// seconds, so many short pairs are more precise than a few long ones.
type turns struct {
	broker   brokerKind
	shards   int
	rounds   int
	isReplay bool // Every turn repeats the events of the warm-up.
	others   int  // How many events of another type precede each sale.
}

// entrant is a set-up, with the number of sales in each of its turns.
type entrant struct {
	name   string
	config workload.Config
	sales  int
}

// compare reports each entrant's median rate as "NAME/s", and its processor time per event as "us-NAME". It reports the
// ratios to the first entrant's rate as [reportRatio] does.
func (ts turns) compare(b *testing.B, entrants ...entrant) {
	rates, micros := make([][]float64, len(entrants)), make([][]float64, len(entrants))
	for left := roundsOr(b, ts.rounds); left > 0; left -= roundsPerProcess {
		runners := ts.start(b, entrants)
		for round := range min(left, roundsPerProcess) {
			for _, i := range turnOrder(len(runners), round) {
				rate, microsEach := runners[i].takeTurn()
				rates[i], micros[i] = append(rates[i], rate), append(micros[i], microsEach)
			}
		}
		for _, r := range runners {
			r.stop()
			require.Equal(b, r.topic.healthy, r.count(countEffects), "effects")
		}
	}
	b.ReportMetric(float64(len(rates[0])), "rounds")
	for i, e := range entrants {
		b.ReportMetric(median(slices.Clone(rates[i])), e.name+"/s")
		b.ReportMetric(median(micros[i]), "us-"+e.name)
		if i > 0 {
			reportRatio(b, e.name, rates[i], rates[0])
		}
	}
}

// turnOrder reverses the order in every other round, and rotates it after each such pair.
func turnOrder(entrants, round int) []int {
	order := make([]int, entrants)
	for i := range order {
		order[i] = (i + round/2) % entrants
	}
	if round%2 == 1 {
		slices.Reverse(order)
	}
	return order
}

func TestEveryOrderOfTurnsOccursEquallyOften(t *testing.T) {
	for entrants, orders := range map[int]int{2: 2, 3: 6} {
		seen := map[string]int{}
		for round := range roundsPerProcess {
			seen[fmt.Sprint(turnOrder(entrants, round))]++
		}
		for order, times := range seen {
			require.Equal(t, roundsPerProcess/orders, times, order)
		}
	}
}

// runner is an entrant's service, with its own topic and tables.
type runner struct {
	*trial
	next func() []*message.Message // returns the events of a turn
}

// start returns when each service has handled a turn's events, and so has its connections and prepared statements.
func (ts turns) start(b *testing.B, entrants []entrant) []runner {
	runners := make([]runner, len(entrants))
	for i, e := range entrants {
		sales, stream, from := scaled(b, e.sales), &workload.Stream{}, ts.broker.newTopic(b, ts.shards)
		next := func() []*message.Message {
			from.healthy += sales
			events := amongOthers(stream.Next(sales), ts.others)
			for _, event := range events {
				e.config.Reshape(event)
			}
			return events
		}
		if ts.isReplay {
			next = sync.OnceValue(next)
		}
		from.publish(next()...)
		e.config.Turn = sales * (1 + ts.others)
		runners[i] = runner{startTrial(b, from, e.config), next}
	}
	for _, r := range runners {
		r.service.number()
	}
	if ts.isReplay { // Duplicates need other statements.
		for _, r := range runners {
			r.takeTurn()
		}
	}
	return runners
}

// takeTurn suspends the idle service while its backlog is published. So publishing is not timed, and the service cannot
// read or decode ahead of the clock.
func (r runner) takeTurn() (rate, microsEach float64) {
	events, before := r.next(), r.service.ask(workload.CommandCPU)
	require.NoError(r.b, r.service.cmd.Process.Signal(syscall.SIGSTOP))
	r.topic.publish(events...)
	time.Sleep(settle)

	began := time.Now()
	require.NoError(r.b, r.service.cmd.Process.Signal(syscall.SIGCONT))
	r.service.number()
	took := time.Since(began)

	time.Sleep(settle)
	count := float64(len(events))
	return count / took.Seconds(), (r.service.ask(workload.CommandCPU) - before) / count
}

// calling is for turns within the benchmark's own process. After a warm-up, it returns a function that repeats call from
// several goroutines for a tenth of a second, and returns the calls a second.
func calling(b *testing.B, goroutines int, call func() error) func() float64 {
	rate := func(window time.Duration) float64 {
		var calls atomic.Int64
		var group sync.WaitGroup
		start := time.Now()
		for range goroutines {
			group.Go(func() {
				for isOver := false; !isOver; isOver = time.Since(start) >= window {
					if err := call(); err != nil {
						b.Error(err)
						return
					}
					calls.Add(1)
				}
			})
		}
		group.Wait()
		return float64(calls.Load()) / time.Since(start).Seconds()
	}
	rate(scaled(b, warmUp))
	return func() float64 { return rate(scaled(b, 100*time.Millisecond)) }
}
