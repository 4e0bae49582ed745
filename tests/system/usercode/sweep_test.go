// Package usercode_test checks that one bad event harms no other, wherever the user's code meets it.
//
// The sweep crosses each function and interface that the library calls for a message (rows_test.go) with each way in
// which it can go wrong, under the README's middlewares and under the plugin with Groups. Every cell is judged by the
// same promises, in [service.judge]. TestSweepCoversThePublicAPI fails when the API accepts code that has no row.
package usercode_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"go.uber.org/goleak"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/leaks"
)

func TestMain(m *testing.M) {
	const core = "github.com/watermillidempotent/watermill-idempotent/internal/core"
	leaks.Main(m,
		// After a panic in Scan or Value, these wait for ever for a lock that database/sql has not released.
		goleak.IgnoreAnyFunction("database/sql.(*Tx).rollback"),
		goleak.IgnoreAnyFunction("database/sql.(*Rows).close"),
		goleak.IgnoreAnyFunction("database/sql.(*Conn).close"),
		// A store keeps its idle goroutines for reuse as long as such a rollback runs.
		goleak.IgnoreTopFunction(core+".(*goroutinePool).work"),
	)
}

// setUp is a set of the two ways to protect a handler.
type setUp int

const (
	middlewares setUp = 1 << iota // the README's
	plugin                        // with Groups
	both        = middlewares | plugin
)

func (s setUp) String() string {
	return map[setUp]string{middlewares: "middlewares", plugin: "plugin"}[s]
}

// fault is a set of the things that the user's code can do for a bad event.
type fault int

const (
	panics fault = 1 << iota
	fails
	failsWithNil // It returns a nil pointer as its error, whose methods panic.
	hangs        // It ignores its context, and returns only after the repair.

	anyFailure = panics | fails | failsWithNil
	anyFault   = anyFailure | hangs
)

func (f fault) String() string {
	return map[fault]string{panics: "panics", fails: "fails", failsWithNil: "fails with a nil pointer", hangs: "hangs"}[f]
}

var errBadEvent = errors.New("the event is bad")

// apiError is an error whose nil pointer cannot be used.
type apiError struct{ text string }

func (e *apiError) Error() string { return e.text }

// row is one place where the library calls the user's code.
type row struct {
	// name is as in [publicAPI]. A remark in parentheses may follow.
	name   string
	setUps setUp
	faults fault

	// install puts code in that place that calls [service.strike].
	install func(*service)
}

type cell struct {
	row
	setUp setUp
	fault fault
}

func (c cell) String() string { return fmt.Sprintf("%s/%v/%v", c.name, c.fault, c.setUp) }

func allCells() (cells []cell) {
	for _, r := range rows {
		for _, f := range []fault{panics, fails, failsWithNil, hangs} {
			for _, s := range []setUp{middlewares, plugin} {
				if r.faults&f != 0 && r.setUps&s != 0 {
					cells = append(cells, cell{row: r, setUp: s, fault: f})
				}
			}
		}
	}
	return cells
}

// shortForm has one cell for each part of the library that calls the user's code. None of them waits for a timeout.
var shortForm = []string{
	"driver.Valuer (of a query)/panics/middlewares",
	"handler/fails/plugin",
	"middleware.NewFailureHandling.publisher/hangs/middlewares",
	"middleware.FailureObserver.Poisoned/panics/middlewares",
	"middleware.NewPartitioning.entity/panics/middlewares",
	"middleware.NewStaleRejection.version/fails with a nil pointer/middlewares",
	"middleware.Deduplicate.key/panics/plugin",
	"middleware.Batch.handle/panics/plugin",
	"middleware.AfterCommit.f/panics/plugin",
	"middleware.Observer.Try/panics/plugin",
	"deduplicator.NewOutbox.publisher/panics/middlewares",
	"broker.Config.Key (of a dead letter)/panics/middlewares",
}

// cellsAtOnce is how many cells run at a time, whatever the flag -parallel says, because cells mostly wait. Each needs
// up to a dozen of the server's connections.
const cellsAtOnce = 6

func TestBadEventHarmsNoOther(t *testing.T) {
	cells := allCells()
	t.Logf("the sweep has %d rows and %d cells", len(rows), len(cells))
	if !need.Long() {
		cells = slices.DeleteFunc(cells, func(c cell) bool { return !slices.Contains(shortForm, c.String()) })
		if len(cells) != len(shortForm) {
			t.Fatalf("the short form names a cell that does not exist: it has only\n%v", cells)
		}
	}
	var running sync.WaitGroup
	defer running.Wait()
	places := make(chan struct{}, cellsAtOnce)
	for _, c := range cells {
		places <- struct{}{}
		running.Go(func() {
			defer func() { <-places }()
			t.Run(c.String(), func(t *testing.T) { startService(t, c).judge() })
		})
	}
}

// The events are named after their entity and version.
var (
	badEvents = []string{"bad1.2", "bad2.2"} // There are as many as the middlewares run at once.

	// firstEvents are prefetched together, so that the plugin puts bad and healthy events into one transaction group.
	firstEvents = []string{"a.1", "bad1.1", "bad2.1", "b.1", "bad1.2", "c.1", "bad2.2", "a.2", "d.1", "b.2"}
	laterEvents = []string{"e.1", "a.3"}

	// lastEvents has one event of each entity, so all duplicates have been handled once these have taken effect.
	lastEvents = []string{"bad1.3", "bad2.3", "a.4", "b.3", "c.2", "d.2", "e.2"}
)

func isBad(event string) bool { return slices.Contains(badEvents, event) }

func healthy(events []string) []string { return slices.DeleteFunc(slices.Clone(events), isBad) }

// judge sends bad events among healthy ones, then repairs the user's code, and sends all events again.
func (s *service) judge() {
	s.send(firstEvents...)
	s.await("the fault to strike each bad event", s.hasStruckAll)
	s.awaitDone(healthy(firstEvents))
	s.send(laterEvents...)
	s.awaitDone(laterEvents)
	if !s.badEventsWait {
		s.await("each bad event to take effect or be set aside, and be acked", func() bool {
			return isSubset(badEvents, s.settled((*message.Message).Acked)) &&
				isSubset(badEvents, slices.Concat(s.effects(), s.setAside()))
		})
	}
	s.wantOnlyBadEventsSetAside()
	s.wantFewTimeouts()

	s.repair()
	s.await("the bad events to take effect after the repair", func() bool {
		s.requeue()
		return isSubset(badEvents, s.effects())
	})
	all := slices.Concat(firstEvents, laterEvents, lastEvents)
	s.send(all...)
	s.awaitDone(all)
	s.stop()

	s.wantOnlyBadEventsSetAside()
	if nacked := s.settled((*message.Message).Nacked); len(nacked) > 0 {
		// A nack starts the attempts anew, and some brokers drop a message after too many.
		s.Errorf("events are nacked: %v", nacked)
	}
	if got, want := s.effects(), slices.Sorted(slices.Values(all)); !slices.Equal(got, want) {
		s.Errorf("the effects are %v, want %v", got, want)
	}
	s.await("the connections to return to the pool", func() bool {
		return s.pool.Stats().InUse <= s.connectionsLost*len(badEvents)
	})
}

// awaitDone waits until events have taken effect, and their outputs are published.
func (s *service) awaitDone(events []string) {
	s.Helper()
	s.await("the effects of "+strings.Join(events, ", "), func() bool { return isSubset(events, s.effects()) })
	if !s.outputsWait || s.isRepaired() {
		s.await("the outputs of "+strings.Join(events, ", "), func() bool { return isSubset(events, s.outputs.events()) })
	}
}

func (s *service) wantOnlyBadEventsSetAside() {
	s.Helper()
	if harmed := healthy(s.setAside()); len(harmed) > 0 {
		s.Errorf("healthy events are poisoned or held: %v", harmed)
	}
}

// wantFewTimeouts checks for how many timeouts a hanging event has stopped its shard under the plugin: one in its
// transaction group, and one alone.
func (s *service) wantFewTimeouts() {
	s.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	for event, count := range s.hangsInShard {
		if most := 2 + s.extraTimeouts; count > most {
			s.Errorf("%s has stopped its shard for %d timeouts, want at most %d", event, count, most)
		}
	}
}

func isSubset(part, whole []string) bool {
	return !slices.ContainsFunc(part, func(event string) bool { return !slices.Contains(whole, event) })
}
