package main

import (
	"slices"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

const pollInterval = 250 * time.Millisecond

// observe reports each change of the tally.
func observe(all events) {
	readSetAside := readHeld
	if trial.SetUp == scenario.Middlewares {
		readSetAside = readPoisonQueue()
	}
	for last := (scenario.Tally{}); ; time.Sleep(pollInterval) {
		setAside, applied := readSetAside(), ids("SELECT id FROM effects")
		tally := scenario.Tally{Applied: all.count(applied), SetAside: all.count(setAside)}
		tally.Repeated = repeats(applied) + repeats(setAside)
		for _, e := range all {
			calls := int(e.failedCalls.Load())
			tally.FailedCalls, tally.MostFailedCalls = tally.FailedCalls+calls, max(tally.MostFailedCalls, calls)
		}
		if tally != last {
			report(tally)
		}
		last = tally
	}
}

// readHeld leaves out the messages that the plugin will retry during the trial.
func readHeld() []string {
	if trial.Passing == scenario.LateParent {
		return ids("SELECT uuid FROM held_messages WHERE due_at IS NULL")
	}
	return ids("SELECT uuid FROM held_messages")
}

// readPoisonQueue returns a function for the ids of the dead letters that have arrived.
func readPoisonQueue() func() []string {
	topic := trial.Topic + scenario.Poison
	_, subscriber := connect(trial.PoisonGroup, topic)
	letters := must(subscriber.Subscribe(ctx, topic))
	var mu sync.Mutex
	var arrived []string
	go func() {
		for letter := range letters {
			mu.Lock()
			arrived = append(arrived, string(letter.Payload))
			mu.Unlock()
			letter.Ack()
		}
	}()
	return func() []string {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(arrived)
	}
}

func ids(query string) (all []string) {
	rows := must(outside.Query(query))
	for rows.Next() {
		var id string
		check(rows.Scan(&id))
		all = append(all, id)
	}
	check(rows.Err())
	return all
}

func (all events) count(ids []string) scenario.Counts {
	byKind := map[kind]int{}
	for _, id := range ids {
		byKind[all[id].kind]++
	}
	return scenario.Counts{Healthy: byKind[healthy], Delayed: byKind[delayed], Bad: byKind[bad]}
}

func repeats(ids []string) int {
	return len(ids) - len(slices.Compact(slices.Sorted(slices.Values(ids))))
}
