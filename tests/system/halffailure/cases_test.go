package halffailure_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// level is one value of a factor. No two factors have a level of the same name.
type level string

const (
	hungCall         level = "hung-call"
	longCall         level = "long-call"
	runawayStatement level = "runaway"
	silentDatabase   level = "silent-database"
	lostBroker       level = "lost-broker"
	silentBroker     level = "silent-broker"
	cutOffStandby    level = "cut-off-standby"

	single           level = "single"
	concurrency      level = "concurrency"
	groups           level = "groups"
	batch            level = "batch"
	concurrentGroups level = "concurrent-groups"
	chained          level = "chained"
	plain            level = "plain"  // behind Watermill's Retry and PoisonQueue
	readme           level = "readme" // with NewFailureHandling and Concurrency

	unordered level = "unordered"
	keepOrder level = "keep-order"
	sequence  level = "sequence"

	noOutputs       level = "no-outputs"
	returnedOutputs level = "returned"
	outboxOutputs   level = "outbox"

	postgres level = "postgres"
	pgxPool  level = "pgxstore"
	openDB   level = "opendb"
	mariaDB  level = "mariadb"

	direct level = "direct"
	pooled level = "pgbouncer"

	rabbitMQ       level = "rabbitmq"
	kafka          level = "kafka"
	watermillAMQP  level = "watermill-amqp"
	watermillKafka level = "watermill-kafka"

	timeoutMiddleware level = "timeout-middleware"
	handlerTimeout    level = "handler-timeout"

	filtered   level = "filtered"
	unfiltered level = "unfiltered"
)

// factors has the faults first. The two largest factors decide the number of cases.
var factors = [][]level{
	{hungCall, longCall, runawayStatement, silentDatabase, lostBroker, silentBroker, cutOffStandby},
	{single, concurrency, groups, batch, concurrentGroups, chained, plain, readme},
	{unordered, keepOrder, sequence},
	{noOutputs, returnedOutputs, outboxOutputs},
	{postgres, pgxPool, openDB, mariaDB},
	{direct, pooled},
	{rabbitMQ, kafka, watermillAMQP, watermillKafka},
	{timeoutMiddleware, handlerTimeout},
	{filtered, unfiltered},
}

// conflicts lists the levels that cannot be combined.
var conflicts = map[level][]level{
	plain:         {keepOrder, sequence, handlerTimeout},                     // Only the plugin holds a message.
	readme:        {keepOrder, sequence},                                     // Likewise.
	batch:         {returnedOutputs},                                         // Its handler returns none.
	longCall:      {single, groups, batch, concurrentGroups, chained, plain}, // There it blocks its shard or its group.
	cutOffStandby: {mariaDB},                                                 // Package failover has the semi-synchronous replica.
	chained:       {postgres, mariaDB},                                       // It needs package pgxstore.
	pooled:        {mariaDB},
}

// shortSelection has each fault once, with options that it is hard on. The lost broker stands for the silent one.
// Its last case repeats a fault on the README's set-up.
var shortSelection = []testCase{
	{hungCall, groups, keepOrder, returnedOutputs, pgxPool, direct, kafka, timeoutMiddleware, unfiltered},
	{longCall, concurrency, keepOrder, noOutputs, postgres, direct, rabbitMQ, handlerTimeout, unfiltered},
	{runawayStatement, batch, sequence, outboxOutputs, mariaDB, direct, rabbitMQ, handlerTimeout, unfiltered},
	{silentDatabase, concurrency, sequence, returnedOutputs, postgres, direct, kafka, handlerTimeout, filtered},
	{lostBroker, single, unordered, outboxOutputs, pgxPool, direct, rabbitMQ, handlerTimeout, filtered},
	{cutOffStandby, chained, keepOrder, returnedOutputs, openDB, direct, rabbitMQ, timeoutMiddleware, unfiltered},
	{hungCall, readme, unordered, returnedOutputs, openDB, direct, kafka, timeoutMiddleware, filtered},
}

// testCase has one level of each factor, in their order.
type testCase []level

func (c testCase) fault() level { return c[0] }

// has reports whether the case has any of the levels.
func (c testCase) has(levels ...level) bool {
	return slices.ContainsFunc(c, func(l level) bool { return slices.Contains(levels, l) })
}

func (c testCase) isOrdered() bool { return !c.has(unordered) }

func (c testCase) isPlain() bool { return c.has(plain, readme) }

func (c testCase) hasGroups() bool { return c.has(groups, batch, concurrentGroups) }

func (c testCase) String() string {
	options := make([]string, len(c)-1)
	for i, l := range c[1:] {
		options[i] = string(l)
	}
	return string(c.fault()) + "/" + strings.Join(options, ",")
}

func (c testCase) accepts(l level) bool {
	return !slices.ContainsFunc(c, func(other level) bool {
		return slices.Contains(conflicts[l], other) || slices.Contains(conflicts[other], l)
	})
}

// possiblePairs returns each two levels of different factors that can be combined.
func possiblePairs() (pairs []testCase) {
	for i, factor := range factors {
		for _, later := range slices.Concat(factors[i+1:]...) {
			for _, l := range factor {
				if (testCase{l}).accepts(later) {
					pairs = append(pairs, testCase{l, later})
				}
			}
		}
	}
	return pairs
}

// allCases extends the short selection to a covering array: every possible pair of levels occurs in some case.
func allCases() []testCase {
	cases, uncovered := slices.Clone(shortSelection), possiblePairs()
	for i := 0; ; i++ {
		if i == len(cases) {
			if len(uncovered) == 0 {
				return cases
			}
			cases = append(cases, complete(uncovered[0], uncovered, i))
		}
		uncovered = slices.DeleteFunc(uncovered, cases[i].covers)
	}
}

func (c testCase) covers(pair testCase) bool { return c.has(pair[0]) && c.has(pair[1]) }

// complete adds to a pair the level of each other factor that covers the most pairs. Turn varies the choice among equals.
func complete(pair testCase, uncovered []testCase, turn int) (result testCase) {
	chosen := slices.Clone(pair)
	for _, factor := range factors {
		if !chosen.has(factor...) {
			chosen = append(chosen, bestLevel(chosen, factor, uncovered, turn))
		}
		result = append(result, factor[slices.IndexFunc(factor, func(l level) bool { return chosen.has(l) })])
	}
	return result
}

func bestLevel(chosen testCase, factor []level, uncovered []testCase, turn int) (best level) {
	most := -1
	for i := range factor {
		l := factor[(turn+i)%len(factor)]
		extended, gain := append(slices.Clone(chosen), l), 0
		for _, pair := range uncovered {
			if extended.covers(pair) {
				gain++
			}
		}
		if chosen.accepts(l) && gain > most {
			best, most = l, gain
		}
	}
	return best
}

func TestCasesCoverEveryPair(t *testing.T) {
	t.Parallel()
	seen := map[[2]level]bool{}
	cases := allCases()
	for _, c := range cases {
		require.Len(t, c, len(factors))
		for i, a := range c {
			require.Contains(t, factors[i], a, c)
			for _, b := range c[i+1:] {
				seen[[2]level{a, b}] = true
			}
		}
	}
	for i, factor := range factors {
		for _, a := range factor {
			for _, b := range slices.Concat(factors[i+1:]...) {
				isConflict := slices.Contains(conflicts[a], b) || slices.Contains(conflicts[b], a)
				require.Equal(t, !isConflict, seen[[2]level{a, b}], "a case has %s and %s", a, b)
			}
		}
	}
	require.LessOrEqual(t, len(cases), len(factors[0])*len(factors[1]), "cases")
}

func TestShortSelectionHasEachKindOfFault(t *testing.T) {
	t.Parallel()
	faults := []level{silentBroker}
	for _, c := range shortSelection {
		faults = append(faults, c.fault())
	}
	require.ElementsMatch(t, factors[0], slices.Compact(slices.Sorted(slices.Values(faults))))
}
