// Package growth_test checks that the cost of an event, a relayed output or a deleted row does not grow with the tables.
// It crosses workloads with situations and databases. In each cell, ten times the rows may at most double what any
// statement reads in vain. On SQLite, no plan may scan a table that grows.
package growth_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const (
	manyEntities = "CONCAT('entity', i)"
	twoHandlers  = "CASE WHEN i % 2 = 0 THEN 'stock' ELSE 'other' END"
)

// The short form has the first shortSituations.
const shortSituations = 2

var situations = []situation{
	{"new handler", "CASE WHEN i > SIZE * 0.9 THEN 'stock' ELSE 'other' END", manyEntities, 90},
	{"one entity and handler own most rows", "'stock'", "CASE WHEN i % 1000 = 0 THEN " + manyEntities + " ELSE 'hot' END", 100},
	{"fresh statistics", twoHandlers, manyEntities, 100},
	{"statistics of empty tables", twoHandlers, manyEntities, 0},
}

var workloads = []struct {
	name   string
	run    func(*rig)
	isLong bool
}{
	{"middlewares", underMiddlewares, false},
	{"plugin", underPlugin(middleware.KeepOrder(byOrder)), true},
	{"plugin with Groups", underPlugin(middleware.Groups(entities), middleware.RejectStale(byOrder, byVersion), middleware.Trail()), false},
	{"plugin on pgxstore", onPgxstore(underPlugin(middleware.KeepOrder(byOrder), middleware.ChainTransactions())), true},
	{"plugin with RejectStale", underPlugin(middleware.RejectStale(byOrder, byVersion), middleware.Trail()), true},
	{"plugin with Sequence", underPlugin(middleware.Sequence(byOrder, byVersion), middleware.Concurrency(4)), true},
	{"plugin with RejectReplayed", underPlugin(middleware.RejectReplayed()), true},
	{"long lane", workOnALongLane, false},
	{"relay", relayOutputs, false},
	{"ledger", callLedger, false},
	{"ForgetEntity", forgetEntities, false},
	{"Clean", cleanExpiredRows, false},
	{"Clean beside a removed handler", cleanBesideARemovedHandler, false},
	{"Clean of old actions", cleanOldActions, true},
	{"older held message", placeAnOlderMessage, true},
}

// exception excuses the statements that match a pattern, in the subtests that match another.
type exception struct{ test, statement string }

var exceptions = []exception{
	// These are the limits in the comment of retention.Policy.Clean.
	{"removed_handler", `FROM (external_effects|trail) p WHERE (first_tried|done)_at <`},
	{"", `FROM skipped_messages p WHERE`},
	{"sqlite", `FROM (entity_lanes|suspect_messages) p WHERE`},
	{"sqlite|old_actions", `FROM actions p WHERE`},

	// This is the limit in the comment of core.ForgetEntity.
	{"ForgetEntity", `^SELECT EXISTS .* held_messages|^SELECT MIN\(producer\)`},

	// This is the limit in the comment of heldstore.Table.laneEnd.
	{"older_held_message", `^SELECT \(SELECT position FROM held_messages`},

	// The poll that finds a burst still has the plan for an empty table. That is one read for each output.
	{"Burst", `FROM output_messages o WHERE o.consumer_name = (\$0|r.k) ORDER BY`},

	// The guardQuery of pgxstore reads only PostgreSQL's catalog, which the planner scans while it is small.
	{"", `^SELECT format\('SELECT WHERE false AND`},

	// These do not run for a message. The first three look for backlogs periodically, and the last runs at the start.
	{"", `^SELECT consumer_name, reason, COUNT\(\*\)`},
	{"", `^SELECT MIN\(name\)`},
	{"", `^SELECT EXISTS \(SELECT 0 FROM held_messages WHERE consumer_name = [?$0]+\), `},
	{"", `FROM held_messages WHERE consumer_name = \S+ AND reason NOT IN`},
}

func isExcused(t *testing.T, statement string) bool {
	// PostgreSQL prefers to scan the schedule while that is cheaper than 100 look-ups, as in the short form's tables.
	if !need.Long() && strings.HasPrefix(statement, "WITH moved AS") {
		return true
	}
	return slices.ContainsFunc(exceptions, func(e exception) bool {
		return regexp.MustCompile(e.test).MatchString(t.Name()) && regexp.MustCompile(e.statement).MatchString(statement)
	})
}

// tolerance is a waste that is not worth comparing.
const tolerance = 100

// largeSize returns how many rows each large table has. A small one has a tenth of them. SQLite is judged by its plans,
// and needs rows only for its statistics.
func largeSize(driver testdb.Driver) int {
	if need.Long() && driver != testdb.SQLite {
		return 200_000
	}
	return 5000
}

// wantNoGrowth compares the costs with those in small tables, which it measures only if some statement wastes reads.
func wantNoGrowth(t *testing.T, large costs, measureSmall func() costs) {
	t.Helper()
	require.NotEmpty(t, large, "no statement was measured")
	var small costs
	for statement, cost := range large {
		if cost.waste <= tolerance || isExcused(t, statement) {
			continue
		}
		if small == nil {
			small = measureSmall()
		}
		if cost.waste > 2*small[statement].waste+tolerance {
			t.Errorf("a statement reads %d rows in vain, and %d in small tables:\n%s\n%s",
				cost.waste, small[statement].waste, statement, cost.plan)
		}
	}
}

func TestCostDoesNotGrowWithTheTables(t *testing.T) {
	t.Parallel()
	selected := situations[:shortSituations]
	if need.Long() {
		selected = situations
	}
	for _, driver := range testdb.Servers {
		t.Run(driver.Name, func(t *testing.T) {
			t.Parallel()
			seen := map[string]bool{}
			for _, situation := range selected {
				t.Run(situation.name, func(t *testing.T) { runWorkloads(t, driver, situation, seen) })
			}
			if driver == testdb.PGX && need.Long() {
				t.Run("Partitions", func(t *testing.T) { runWorkloads(t, driver, situations[0], seen, deduplicator.Partitions()) })
			}
			t.Logf("%d distinct statements were measured", len(seen))
		})
	}
}

// runWorkloads runs one workload after the other in the same tables, and adds their statements to seen.
func runWorkloads(t *testing.T, driver testdb.Driver, of situation, seen map[string]bool, options ...deduplicator.Option) {
	large := newStore(t, driver, largeSize(driver), options...).fill(t, of)
	for _, workload := range workloads {
		if workload.isLong && !need.Long() {
			continue
		}
		t.Run(workload.name, func(t *testing.T) {
			measured := measure(t, large, workload.name, workload.run)
			for statement := range measured {
				seen[statement] = true
			}
			wantNoGrowth(t, measured, func() costs {
				return measure(t, newStore(t, driver, large.size/10, options...).fill(t, of), workload.name, workload.run)
			})
		})
	}
}

// An outbox is usually empty, also when it is analyzed. PostgreSQL keeps the plans that it makes then, and knows
// nothing of the rows when it makes new ones.
func TestCostDoesNotGrowWithABurstIntoAnEmptyOutbox(t *testing.T) {
	t.Parallel()
	burst := func(r *rig) {
		r.filled.analyze(r.T, "output_messages")
		r.db.SetMaxOpenConns(1) // The same connection serves before and after the burst.
		defer r.run(r.newOutbox())()
		const table, warmUp = "output_messages", 6
		outputs := rows{handler: "'stock'", entity: manyEntities, topic: "invoices", prefix: "output", age: time.Hour}
		for i := 1; i <= warmUp; i++ {
			r.filled.insert(r.T, table, outputs.numbered(i, i))
			r.awaitPublished(i)
		}
		testdb.Await(r, r.filled.db, 0, "SELECT COUNT(*) FROM "+table)
		r.filled.insert(r.T, table, outputs.numbered(warmUp+1, r.filled.size))
		r.awaitPublished(r.filled.size)
	}
	for name, test := range map[string]struct {
		driver testdb.Driver
		plans  string // PostgreSQL's plan_cache_mode
		isLong bool
	}{
		"cached plans":        {testdb.PGX, "force_generic_plan", false},
		"a plan for each use": {testdb.PGX, "force_custom_plan", false},
		"pgx":                 {testdb.PGX, "auto", true},
		"mysql":               {testdb.MySQL, "", true},
		"sqlite":              {testdb.SQLite, "", true},
	} {
		if test.isLong && !need.Long() {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			measureAt := func(size int) costs {
				store := newStore(t, test.driver, size)
				if test.plans != "" {
					store.Database = store.With(t, "plan_cache_mode", test.plans)
				}
				return measure(t, store, "burst", burst)
			}
			size := max(largeSize(test.driver), 10_000)
			wantNoGrowth(t, measureAt(size), func() costs { return measureAt(size / 10) })
		})
	}
}

// Handlers store their outputs with other statements than the relay's, and on pgxstore's pool along another path.
func TestCostOfAnEventDoesNotGrowAfterABurstIntoAnEmptyOutbox(t *testing.T) {
	t.Parallel()
	serve := func(r *rig) {
		const table = "output_messages"
		r.filled.analyze(r.T, table)
		r.afterWarmUp = func() {
			testdb.Await(r, r.filled.db, 0, "SELECT COUNT(*) FROM "+table)
			backlog := rows{handler: "'stock'", entity: "'hot'", topic: deadTopic, prefix: "old", age: time.Hour}
			r.filled.insert(r.T, table, backlog.numbered(1, r.filled.size))
			// The relay has noticed the backlog once it has published an output that follows it.
			published := r.countPublished()
			last := rows{handler: "'stock'", entity: "'last'", topic: "invoices", prefix: "last", age: time.Hour}
			r.filled.insert(r.T, table, last.numbered(1, 1))
			r.awaitPublished(published + 1)
		}
		underPlugin(middleware.KeepOrder(byOrder))(r)
	}
	for name, workload := range map[string]func(*rig){"pgx": serve, "pgxstore": onPgxstore(serve)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			measureAt := func(size int) costs {
				store := newStore(t, testdb.PGX, size)
				store.Database = store.With(t, "plan_cache_mode", "force_generic_plan")
				return measure(t, store, "backlog", workload)
			}
			size := largeSize(testdb.PGX)
			wantNoGrowth(t, measureAt(size), func() costs { return measureAt(size / 10) })
		})
	}
}

// The workloads check their own results. A pooler's sessions cannot be measured.
func TestWorkloadsRunThroughPgBouncer(t *testing.T) {
	t.Parallel()
	if !need.Long() {
		t.Skip("only in the long form")
	}
	store := newStore(t, testdb.PGX, 5000).fill(t, situations[0])
	store.Database = store.ThroughPgBouncer(t)
	store.DSN += "&default_query_exec_mode=exec"
	for _, workload := range workloads {
		t.Run(workload.name, func(t *testing.T) { measure(t, store, workload.name, workload.run) })
	}
}
