// Package system_test runs whole services: routers with the plugin, a database and a broker,
// while all of them fail.
package system_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

const (
	instances   = 3
	shards      = 4
	entities    = 20
	publishPace = 20 * time.Millisecond // on average, so that held messages meet new ones
	patience    = 2 * time.Minute       // without progress
)

// The promises, as they are reported: see the folder weaker.
const (
	oneEffect     = "an event has not exactly one effect"
	effectOrder   = "an effect is out of order"
	outputLost    = "outputs did not leave"
	outputOrder   = "an output is out of order"
	outputUnknown = "an output left of an effect that was rolled back"
	allDone       = "work is left"
)

// TestRules checks the promises of the plugin while instances hang, die, are replaced, lose
// their shards without being told, and lose the answers to their commits, while handlers fail, events come
// again, and the broker takes no outputs.
func TestRules(t *testing.T) {
	t.Parallel()
	events, runs, seed := env.Number(t, "RULES_EVENTS", 300), env.Number(t, "RULES_RUNS", 1), env.Seed(t, "RULES_SEED")
	for _, driver := range []testdb.Driver{testdb.PGX, testdb.MySQL} {
		t.Run(driver.Name, func(t *testing.T) {
			t.Parallel()
			for run := range runs {
				t.Run(fmt.Sprint("run ", run+1), func(t *testing.T) { rules(t, driver, int(events), seed+run) })
			}
		})
	}
}

// system is what the instances share.
type system struct {
	database *testdb.Database
	broker   *broker
	chance   *chance
	report   *report
}

func rules(t *testing.T, driver testdb.Driver, events int, seed uint64) {
	s := &system{database: testdb.Create(t, driver), chance: &chance{random: rand.New(rand.NewPCG(seed, 0))}, report: &report{counts: map[string]int{}}}
	s.broker = newBroker(s.chance, events)
	db := s.database.Open(t)
	for _, statement := range []string{
		// Each effect notes which was the last one of its entity.
		"CREATE TABLE effects (entity varchar(20) NOT NULL, number integer NOT NULL, id varchar(50) NOT NULL, after integer NOT NULL, PRIMARY KEY (entity, number, id))",
		"CREATE TABLE totals (name varchar(20) PRIMARY KEY, n integer NOT NULL)",
		"INSERT INTO totals SELECT CONCAT('total', i - 1), 0 FROM " + testdb.Numbers(10),
	} {
		testdb.Exec(t, db, statement)
	}

	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for range instances {
		running.Go(func() {
			for ctx.Err() == nil {
				s.report.error(s.run(ctx, &running))
			}
		})
	}
	began := time.Now()
	for _, e := range s.broker.events {
		time.Sleep(s.chance.upTo(2 * publishPace))
		close(e.published)
	}
	left, least, progress := leftOver{}, math.MaxInt, time.Now()
	for ; least > 0 && time.Since(progress) < patience; time.Sleep(50 * time.Millisecond) {
		left.unread = s.broker.unread()
		if left.unread == 0 {
			s.chance.end() // of the faults
		}
		if err := db.QueryRowContext(t.Context(), "SELECT (SELECT COUNT(*) FROM held_messages), (SELECT COUNT(*) FROM output_messages)").Scan(&left.held, &left.outputs); err != nil {
			continue // perhaps the tables are not there yet
		}
		if n := left.unread + left.held + left.outputs; n < least {
			least, progress = n, time.Now()
		}
	}
	took := time.Since(began)
	stop()
	running.Wait()
	if least > 0 {
		t.Errorf("%s: %+v", allDone, left)
	}
	s.check(t, db)
	t.Logf("%d events in %v; %v", events, took.Round(100*time.Millisecond), s.report)
}

// leftOver is how much work there still is: events that are not acknowledged, held ones, and
// stored outputs.
type leftOver struct{ unread, held, outputs int }

// check compares effects and outputs with the events.
func (s *system) check(t *testing.T, db *sql.DB) {
	t.Helper()
	rows, err := db.QueryContext(t.Context(), "SELECT entity, number, after, id FROM effects")
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	wrong := map[string][]string{} // by promise
	fail := func(promise, format string, args ...any) {
		wrong[promise] = append(wrong[promise], fmt.Sprintf(format, args...))
	}
	effects := map[string]int{} // by event
	for rows.Next() {
		var entity, id string
		var number, after int
		if err := rows.Scan(&entity, &number, &after, &id); err != nil {
			t.Fatal(err)
		}
		event := eventID(entity, number)
		effects[event]++
		if after != number-1 {
			fail(effectOrder, "%s came after number %d", event, after)
		}
		if len(s.broker.outputs[id]) != 2 {
			fail(outputLost, "%s has those of %v", event, slices.Collect(maps.Keys(s.broker.outputs[id])))
		}
		delete(s.broker.outputs, id)
	}
	if err := rows.Err(); err != nil {
		t.Fatal(err)
	}
	for _, e := range s.broker.events {
		if effects[e.id] != 1 {
			fail(oneEffect, "%s has %d", e.id, effects[e.id])
		}
	}
	for _, overtaken := range s.broker.overtaken {
		fail(outputOrder, "%s", overtaken)
	}
	for _, entities := range s.broker.outputs {
		fail(outputUnknown, "%v", slices.Collect(maps.Keys(entities)))
	}
	for promise, all := range wrong {
		t.Errorf("%s, %d times: %s", promise, len(all), strings.Join(all[:min(len(all), 10)], "; "))
	}
}

// chance decides about faults. It is safe for concurrent use.
type chance struct {
	mu     sync.Mutex
	random *rand.Rand
	ended  bool
}

func (c *chance) percent(p float64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.random.Float64()*100 < p && !c.ended
}

func (c *chance) upTo(d time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Duration(c.random.Int64N(int64(d)))
}

func (c *chance) end() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended = true
}

var errFault = errors.New("planned failure")
