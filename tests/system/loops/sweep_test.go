package loops_test

import (
	"database/sql"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
)

const (
	// faultLength is long enough for a loop to owe its second line.
	faultLength = 130 * time.Second

	// Each failure needs a line with its cause, at most this much earlier or later.
	lineBefore, lineAfter = 65 * time.Second, 30 * time.Second

	maxRepeats    = 6   // How often an instance may log a line during the fault: once a minute, and at each new outage.
	maxPerSecond  = 50  // How often an instance may send the same statement during the fault, for all messages together.
	maxAtShutdown = 500 // How often it may send the same statement while it stops.

	// sharedPoll matches the poll, whose text varies with the loops that are idle.
	sharedPoll = `^SELECT #, r\.k FROM `
)

// mayFailInSilence has the patterns of the statements whose failure need not be logged, each with the reason.
var mayFailInSilence = map[string]string{
	sharedPoll: "The poll only saves statements. While it fails, each loop sends its own query, and logs that one's error.",

	`^INSERT INTO "handler_reports"`: "Only operators read a status, and a later heartbeat writes it again. A report that " +
		"can move the leadership is part of the heartbeat, whose error is logged.",

	`^SELECT EXISTS \(SELECT # FROM "held_messages" WHERE consumer_name = \?\)`: "The middlewares ask once a minute, " +
		"to warn of messages that the plugin has held, and to note the server's identity. No message waits for it.",

	`FROM "held_messages" b WHERE b.consumer_name = \? AND b.entity = \? ORDER BY`: "It reads ahead in an entity's held " +
		"messages, and is not retried. The next poll finds the same messages.",

	`^INSERT INTO "suspect_messages"|"suspect_messages" WHERE consumer_name = \? AND message_key = \?$`: "These count a " +
		"message's crashes, and are not retried. The message runs without the count.",

	`^UPDATE "external_effects" SET lease_until`: "The ledger has no logger, and the call goes on. If its lease is taken " +
		"over, or its outcome cannot be written to the same row, ledger.Do returns an error.",
}

// TestSweep finds the statements of a running service, and fails each in turn. It goes on with the statements that only
// those faults bring out, until no new one appears. The short form fails all statements of a table together.
//
// To repeat some trials, select the healthy run too: -run 'TestSweep/plugin_alone//(healthy|held_messages)'.
func TestSweep(t *testing.T) {
	t.Parallel()
	for name, s := range map[string]*sweep{
		"middlewares in a pair":     {setUp: setUp{instances: 2}, faulty: 2, err: errDiskFull, isInShortForm: true},
		"plugin in a pair":          {setUp: setUp{plugin: true, instances: 2}, faulty: 2, err: errDiskFull},
		"middlewares alone":         {setUp: setUp{instances: 1}, faulty: 1, err: errDenied},
		"plugin alone":              {setUp: setUp{plugin: true, instances: 1}, faulty: 1, err: errDenied, isInShortForm: true},
		"middlewares on the leader": {setUp: setUp{instances: 2}, faulty: 1, err: errLocked},
		"plugin on the leader":      {setUp: setUp{plugin: true, instances: 2}, faulty: 1, err: errLocked},
	} {
		if s.isInShortForm || need.Long() {
			t.Run(name, s.run)
		}
	}
}

// sweep is a series of trials that differ only in the statement that fails.
type sweep struct {
	setUp         setUp
	faulty        int // How many instances the fault strikes, from the leader on.
	err           error
	isInShortForm bool

	mu    sync.Mutex
	found map[string]string // By the name of its trial, the pattern of each statement seen so far.
}

// These trials are in every sweep.
const allStatements, allWrites = "all statements", "all writes"

// busyTables are those that every set-up uses on every schedule.
var busyTables = []string{"process_heartbeats", "output_messages", "scheduled_messages", "external_effects"}

func (s *sweep) run(t *testing.T) {
	s.found = map[string]string{allStatements: `.`, allWrites: `^(INSERT|UPDATE|DELETE)`}
	// Trials are parallel, and t.Run waits for those of its round.
	t.Run("round 0", func(t *testing.T) { s.startTrial(t, "healthy", fault{}) })
	for _, table := range busyTables {
		require.Contains(t, fmt.Sprint(s.found), table, "the healthy run must use this table")
	}

	tried := map[string]string{}
	for round := 1; len(tried) < len(s.found); round++ {
		known := maps.Clone(s.found)
		t.Run(fmt.Sprint("round ", round), func(t *testing.T) {
			for _, name := range slices.Sorted(maps.Keys(known)) {
				if tried[name] == "" {
					s.startTrial(t, name, failing(known[name], s.err))
				}
			}
		})
		tried = known
	}
}

var (
	tableName    = regexp.MustCompile(`"(\w+)"`) // The library quotes only its tables.
	isSharedPoll = regexp.MustCompile(sharedPoll).MatchString
)

// collect takes an instance's history, and adds the library's statements in it to those that the sweep will fail.
func (s *sweep) collect(in *instance) history {
	h := in.takeHistory()
	s.mu.Lock()
	defer s.mu.Unlock()
	for statement := range h.sent {
		switch table := tableName.FindStringSubmatch(statement); {
		case isSharedPoll(statement):
			s.found["shared poll"] = sharedPoll
		case strings.HasPrefix(statement, insertEffect):
		case need.Long():
			s.found[trialName(statement)] = "^" + regexp.QuoteMeta(statement) + "$"
		case table != nil:
			s.found[table[1]] = table[0]
		}
	}
	return h
}

// trialName returns a statement's verb, its first table and a checksum.
func trialName(statement string) string {
	name, _, _ := strings.Cut(statement, " ")
	if table := tableName.FindStringSubmatch(statement); table != nil {
		name += " " + table[1]
	}
	return fmt.Sprintf("%s %08x", name, crc32.ChecksumIEEE([]byte(statement)))
}

// startTrial lets a busy service recover from a long fault, and then restarts it in the middle of a short one.
func (s *sweep) startTrial(t *testing.T, name string, f fault) {
	t.Run(name, func(t *testing.T) {
		virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
			service := startService(t, db, s.setUp)
			failures := s.failWhileRunning(t, service, f)
			// Other faults may miss, because their statements depend on the schedule, or only follow another fault.
			if name == allStatements || name == allWrites || slices.Contains(busyTables, name) {
				require.Positive(t, failures, "the fault has struck no statement")
			}
			s.awaitAccounted(t, service, f)
			s.failWhileStopping(t, service, f)
			s.awaitAccounted(t, service, f)
		})
	})
}

func (s *sweep) setFault(service *service, f fault) {
	for _, in := range service.running[:s.faulty] {
		in.setFault(f)
	}
}

func (s *sweep) failWhileRunning(t *testing.T, service *service, f fault) (failures int) {
	for _, in := range service.running {
		in.takeHistory() // Leave out the statements of the start, whose errors are returned to the program.
	}
	end := time.Now().Add(faultLength)
	s.setFault(service, f)
	service.send(bad, flaky, refused, delayed, charge)
	if s.setUp.instances > 1 {
		service.send(stuck)
	} else {
		// On SQLite, so long a transaction blocks all other writes. So it needs a lone instance that has nothing else to do.
		time.Sleep(25 * time.Second)
		service.send(slowCharge)
	}
	time.Sleep(time.Until(end))
	s.setFault(service, fault{})

	for number, in := range service.running {
		h := s.collect(in)
		failures += len(h.failed)
		t.Logf("instance %d: %d failures of %v", number, len(h.failed), f.statements)
		checkNoSpin(t, h, maxPerSecond*int(faultLength.Seconds()))
		checkNoFlood(t, h)
		if f.err == nil {
			checkQuiet(t, h)
		} else {
			checkCauseIsLogged(t, h, f, end)
		}
	}
	return failures
}

func (s *sweep) failWhileStopping(t *testing.T, service *service, f fault) {
	s.setFault(service, f)
	accounted := len(service.events)
	service.send(flaky, refused, delayed, charge)
	time.Sleep(6 * time.Second) // The reservations of outputs run out.
	service.send(refused)
	for _, in := range service.running {
		s.collect(in)
		in.stop()
		checkNoSpin(t, s.collect(in), maxAtShutdown)
	}
	s.setFault(service, fault{})
	time.Sleep(5 * time.Second) // A write that records a publish may outlast the shutdown.
	service.replaceInstances()
	service.redelivered = service.events[accounted:]
}

func (s *sweep) awaitAccounted(t *testing.T, service *service, f fault) {
	// Messages outwait a lock. Other errors can use up their attempts, as docs/guides/errors.md says.
	mayPoison := f.err != nil && !errors.Is(f.err, errLocked)
	for end := time.Now().Add(15 * time.Minute); time.Now().Before(end); time.Sleep(5 * time.Second) {
		if service.unaccounted(mayPoison) == nil {
			return
		}
	}
	require.Empty(t, service.unaccounted(mayPoison))
}

func checkNoSpin(t *testing.T, h history, limit int) {
	t.Helper()
	for statement, times := range h.sent {
		if times > limit {
			t.Errorf("sent %d times, want at most %d: %s", times, limit, statement)
		}
	}
}

// checkNoFlood counts the lines of each text. A counted attempt of a message or output may have a line of its own,
// because those attempts back off, or end in the poison queue.
func checkNoFlood(t *testing.T, h history) {
	t.Helper()
	repeats := map[string]int{}
	for _, l := range h.lines {
		key := l.msg
		if l.fields["attempt"] != nil || l.fields["attempts"] != nil {
			key = fmt.Sprint(l.msg, l.fields["message_uuid"], l.fields["attempt"], l.fields["attempts"])
		}
		repeats[key]++
	}
	for key, times := range repeats {
		if times > maxRepeats {
			t.Errorf("logged %d times in %v: %s", times, faultLength, key)
		}
	}
}

// checkQuiet allows only the planned failures, and the warning about signOutputs.
func checkQuiet(t *testing.T, h history) {
	t.Helper()
	for _, l := range h.lines {
		if l.msg != "Check the handler's middlewares" {
			assert.Contains(t, l.String(), errPlanned.Error())
		}
	}
}

func checkCauseIsLogged(t *testing.T, h history, f fault, end time.Time) {
	t.Helper()
	lines := h.linesWith(f.err)
	if errors.Is(f.err, errLocked) && len(h.failed) > 0 {
		// Locks are normal, and are retried quietly at first. No line is owed if another instance does the work meanwhile.
		end = h.failed[len(h.failed)-1].at
	}
	for _, failure := range h.failed {
		isNear := func(l line) bool { return failure.at.Sub(l.at) <= lineBefore && l.at.Sub(failure.at) <= lineAfter }
		if end.Sub(failure.at) < lineAfter || slices.ContainsFunc(lines, isNear) {
			continue
		}
		if !isExcused(failure.statement) {
			t.Errorf("no line explains a failure %v before the fault's end: %s; the cause is in %v",
				end.Sub(failure.at), failure.statement, lines)
			return
		}
	}
}

func isExcused(statement string) bool {
	for pattern := range mayFailInSilence {
		if regexp.MustCompile(pattern).MatchString(statement) {
			return true
		}
	}
	return false
}
