package ledger_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// TestModel interleaves attempts of one message whose calls end in every way, workers that are
// paused in their call and wake at any time, leases that end, days that pass and people whose
// answers may be late, and an instance that loses its database during a call. It compares what is durable, what is returned and what the provider has
// done with a small model.
func TestModel(t *testing.T) {
	t.Parallel()
	const runs, steps = 30, 36
	each(t, func(t *testing.T, k *kit) {
		other := k.newInstance()
		for seed := range uint64(runs) {
			if !slices.Contains(testdb.InTurn(int(seed), testdb.Servers), k.databases[0].Driver) {
				continue // In the short form, the databases share the seeds.
			}
			must(k.db.ExecContext(t.Context(), "DELETE FROM external_effects"))(t)
			m := &model{kit: k, other: other, rng: rand.New(rand.NewPCG(seed, 0))} //nolint:gosec // it is to be repeatable
			m.run(steps)
			if t.Failed() {
				t.Fatalf("seed %d: %v", seed, m.trace)
			}
		}
	})
}

const modelWindow = 24 * time.Hour

// model is what is expected of one effect, and the world around it.
type model struct {
	*kit
	rng    *rand.Rand
	trace  []string
	rule   string
	effect ledger.Effect

	state  string // "" before the first attempt
	result string // recorded
	leased bool
	owner  *worker // whose call may still be recorded
	age    time.Duration

	effects    int           // at the provider
	effectAge  time.Duration // of the last one
	calls      int           // so far, which number the receipts
	generation int           // at the provider, who refuses older calls since it said "not done"

	other  *instance
	missed *worker // whose outcome the other instance has yet to record

	paused []*worker
	listed []ledger.UnknownEffect // by a person, some time ago
	fresh  bool                   // nothing has changed since
}

// worker is an attempt that is paused in its call.
type worker struct {
	goOn chan struct{}
	done chan error
	ends func() (string, error) // what its call does when it goes on
}

var errLost = errors.New("lost")

func (m *model) pick(options ...string) string {
	option := options[m.rng.IntN(len(options))]
	m.trace = append(m.trace, option)
	return option
}

// want notes a difference; the run ends with the step.
func (m *model) want(what string, got, want any) {
	m.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		m.Errorf("%s: got %v, want %v", what, got, want)
	}
}

func (m *model) run(steps int) {
	m.rule = m.pick("call again", "retry with key", "ask provider", "ask operator")
	m.effect = map[string]ledger.Effect{
		"call again": ledger.CallAgain("charge"), "retry with key": ledger.RetryWithKey("charge", modelWindow),
		"ask provider": ledger.AskProvider("charge", m.ask), "ask operator": ledger.AskOperator("charge"),
	}[m.rule]
	defer func() { // whatever happened: no goroutine stays
		m.reconnect()
		for _, w := range m.paused {
			w.ends = func() (string, error) { return "", errLost }
			close(w.goOn)
			<-w.done
		}
	}()
	for range steps {
		switch m.pick("attempt", "attempt", "wake", "pass", "list", "resolve", "outage", "reconnect") {
		case "outage":
			m.outage()
		case "reconnect":
			m.reconnect()
		case "attempt":
			m.attempt()
		case "wake":
			m.wake()
		case "pass":
			d := []time.Duration{ledger.Lease, 9 * time.Hour}[m.rng.IntN(2)]
			m.later(d)
			m.age, m.effectAge, m.leased = m.age+d, m.effectAge+d, false
		case "list":
			m.listed, m.fresh = must(m.ledger.Unknown(m.Context(), 10))(m), true
		case "resolve":
			m.resolve()
		}
		m.want("state", m.kit.state("m"), m.state)
		m.want("listed", len(m.unknown()) == 1, m.unsettled())
		if m.rule != "call again" && m.effects > 1 || m.state == "succeeded" && m.effects == 0 {
			m.Errorf("%d payments", m.effects)
		}
		if m.Failed() {
			return
		}
	}
}

// perform is the provider, at the request of a call.
func (m *model) perform(call, generation int) (string, error) {
	if generation < m.generation {
		return "", errLost // it has cancelled this call
	}
	if m.rule != "retry with key" || m.effects == 0 || m.effectAge > modelWindow { // it has forgotten the key
		m.effects++
		m.effectAge = 0
	}
	return fmt.Sprint("receipt ", call), nil
}

// truth says whether it is done. If not, the provider takes nothing that is still on its way.
func (m *model) truth() bool {
	if m.effects == 0 {
		m.generation++
	}
	return m.effects > 0
}

func (m *model) ask(context.Context, string) (any, bool, error) {
	if m.pick("provider knows", "provider does not know yet") == "provider knows" {
		return "looked up", m.truth(), nil
	}
	return nil, false, errLost
}

// unsettled reports whether nobody knows and nobody is at it.
func (m *model) unsettled() bool {
	return (m.state == "started" || m.state == "unknown") && !m.leased
}

func (m *model) attempt() {
	m.fresh = false
	ending := m.pick("done", "permanent", "not done", "lost before", "lost after", "panic", "paused before", "paused after",
		"refused", "timeout")
	before, unsettled := m.state, m.unsettled()
	w := &worker{goOn: make(chan struct{}), done: make(chan error, 1)}
	entered := make(chan struct{})
	called, result := false, ""
	go func() {
		var err error
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("panicked: %v", value)
			}
			w.done <- err
		}()
		got, err2 := ledger.Do(m.of("m"), m.ledger, m.effect, nil, func(context.Context, string) (string, error) {
			called = true
			m.calls++
			call, generation := m.calls, m.generation
			switch ending {
			case "done":
				return m.perform(call, generation)
			case "permanent":
				return "", middleware.Permanent(errLost)
			case "not done":
				return "", ledger.ErrNotDone
			case "lost before":
				return "", errLost
			case "lost after":
				_, _ = m.perform(call, generation)
				return "", errLost
			case "refused":
				return "", errRefused
			case "timeout":
				_, _ = m.perform(call, generation)
				return "", errTimeout
			case "panic":
				_, _ = m.perform(call, generation)
				panic("boom")
			case "paused before":
				w.ends = func() (string, error) { return m.perform(call, generation) }
			case "paused after":
				receipt, err := m.perform(call, generation)
				w.ends = func() (string, error) { return receipt, err }
			}
			close(entered)
			<-w.goOn
			return w.ends()
		})
		if err = err2; err == nil && w.ends == nil {
			result = got
		}
	}()
	var err error
	select {
	case <-entered:
		m.paused = append(m.paused, w)
	case err = <-w.done:
	}

	again := unsettled && (m.rule == "call again" || m.rule == "retry with key" && m.age+ledger.Lease <= modelWindow)
	switch {
	case before == "succeeded":
		m.want("replay", []any{verdict(err), result}, []any{"ok", m.result})
	case before == "failed":
		m.want("replay", verdict(err), "failed")
	case before != "" && before != "planned" && !unsettled:
		m.want("in progress", verdict(err), "waits")
	case unsettled && !again && m.rule != "ask provider":
		m.want("not called again", verdict(err), "needs a person")
	case unsettled && !again && !called: // the provider was asked, and does not know or has done it
		m.owner = nil
		if m.state = "unknown"; err == nil {
			m.state, m.result = "succeeded", "looked up"
			m.want("asked", result, "looked up")
		} else {
			m.want("asked", verdict(err), "unknown")
		}
	default:
		m.want("called", called, true)
		if !again {
			m.age = 0
		}
		m.called(ending, again, w, result, err)
		return
	}
	m.want("called", called, false)
}

// called is what follows a call. After a repetition only success says something: an earlier call
// may have done it.
func (m *model) called(ending string, repeated bool, w *worker, result string, err error) {
	m.leased, m.owner = false, nil
	switch {
	case ending == "done":
		m.state, m.result = "succeeded", fmt.Sprint("receipt ", m.calls)
		m.want("call", []any{verdict(err), result}, []any{"ok", m.result})
	case ending == "paused before", ending == "paused after":
		m.state, m.leased, m.owner = "started", true, w
	case ending == "panic":
		m.state = "unknown"
		m.want("call", err, "panicked: boom")
	case ending == "permanent" && !repeated:
		m.state = "failed"
		m.want("call", verdict(err), "failed")
	case ending == "refused" && !repeated:
		m.state = "planned"
		m.want("call", verdict(err), "waits")
	case ending == "refused", ending == "timeout" && (m.rule == "retry with key" || m.rule == "ask provider"):
		m.state = "unknown"
		m.want("call", verdict(err), "waits")
	case ending == "not done" && !repeated:
		m.state = "planned"
		m.want("call", verdict(err), "not done")
	default:
		m.state = "unknown"
		m.want("call", verdict(err), map[bool]string{true: "needs a person", false: "unknown"}[m.rule == "ask operator"])
	}
}

// wake lets a paused worker go on. What it brings counts only if nobody else has acted on the
// effect since, lease or not.
func (m *model) wake() {
	if len(m.paused) == 0 {
		return
	}
	m.fresh = false
	i := m.rng.IntN(len(m.paused))
	w := m.paused[i]
	m.paused = slices.Delete(m.paused, i, i+1)
	var result string
	var failure error
	ends := w.ends
	w.ends = func() (string, error) {
		result, failure = ends()
		return result, failure
	}
	close(w.goOn)
	err := <-w.done
	switch {
	case w != m.owner:
		m.want("late", verdict(err), "waits")
		return
	case failure != nil:
		m.want("wakes", err != nil, true)
		m.state = "unknown"
	default:
		m.want("wakes", verdict(err), "ok")
		m.state, m.result = "succeeded", result
	}
	m.leased, m.owner = false, nil
}

// outage lets the other instance make a first call, whose outcome its database misses.
func (m *model) outage() {
	if m.missed != nil || m.state != "" && m.state != "planned" {
		return
	}
	result, failure := "", ledger.ErrNotDone
	err := m.other.miss(m.of("m"), m.effect, func() (string, error) {
		if m.calls++; m.pick("done", "not done") == "done" {
			result, failure = m.perform(m.calls, m.generation)
		}
		return result, failure
	})
	m.want("missed", verdict(err), "waits")
	m.missed = &worker{ends: func() (string, error) { return result, failure }}
	m.state, m.leased, m.owner, m.age, m.fresh = "started", true, m.missed, 0, false
}

// reconnect ends the outage. The missed outcome counts only if nobody else has acted on the effect since.
func (m *model) reconnect() {
	m.other.isCut.Store(false)
	m.want("recorded", ledger.RecordLate(m.Context(), m.other.Ledger, ledger.KeyFor(m.of("m"), "charge")), nil)
	if m.missed != nil && m.missed == m.owner {
		m.state, m.leased, m.owner, m.fresh = "planned", false, nil, false
		if result, failure := m.missed.ends(); failure == nil {
			m.state, m.result = "succeeded", result
		}
	}
	m.missed = nil
}

// resolve answers what was listed, now or some time ago.
func (m *model) resolve() {
	if len(m.listed) == 0 {
		return
	}
	done := m.truth()
	if err := m.ledger.Resolve(m.Context(), m.listed[0], "looked up", done); err != nil {
		m.want("refused, so something has changed", m.fresh, false)
		return
	}
	m.want("resolved, so nobody knew", m.unsettled(), true)
	m.fresh, m.owner, m.state, m.result = false, nil, "planned", ""
	if done {
		m.state, m.result = "succeeded", "looked up"
	}
}
