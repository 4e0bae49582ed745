package membership

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Instance is a process that runs a handler or an outbox, as of its last heartbeat.
type Instance struct {
	Name    string // Names sort by start time.
	Handler string
	Service string
	Topic   string        // Empty for an outbox.
	Age     time.Duration // Time since the last heartbeat.
	Report

	relay   *relayReport // Nil if the stored report has none.
	process string       // The id of its row in process_heartbeats.
}

// Alive reports whether the instance has sent a heartbeat in the last five seconds.
func (i Instance) Alive() bool { return i.Age.Abs() < livenessTimeout }

// Report is the status of an instance. Its times are by the database's clock. Under steady traffic, all but Hangs and
// Breaker.Open can be ten seconds old.
type Report struct {
	Host       string        `json:"host"`
	Began      time.Time     `json:"began"`
	Last       time.Time     `json:"last,omitzero"`        // When the last message was completed.
	Minutes    []int         `json:"minutes,omitempty"`    // Messages per minute for the last hour, oldest first.
	Copies     int           `json:"copies,omitempty"`     // Duplicates since the start.
	Clock      time.Duration `json:"clock,omitempty"`      // How far the database's clock is ahead.
	MaxOpen    int           `json:"max_open,omitempty"`   // The pool's connection limit; 0 is unlimited.
	PoolWaits  int           `json:"pool_waits,omitempty"` // Waits for a connection in this minute and the previous.
	Waiting    string        `json:"waiting,omitempty"`    // Why messages are waiting now.
	WaitsSince time.Time     `json:"waits_since,omitzero"`
	Hangs      bool          `json:"hangs,omitempty"`    // The instance yields the leadership.
	Warnings   []string      `json:"warnings,omitempty"` // Those of the store, then those of the handler.
	Breaker    Breaker       `json:"breaker,omitzero"`
	OpenKeys   OpenKeys      `json:"open_keys,omitzero"`
	// Seal describes how the handler is kept from ending the shared transaction of a transaction group. It is empty
	// until the handler has run such a group.
	Seal string `json:"seal,omitempty"`
}

// Breaker is the state of a handler's circuit breaker on one instance.
type Breaker struct {
	Open  bool      `json:"open,omitempty"`
	Cause string    `json:"cause,omitempty"`
	Since time.Time `json:"since,omitzero"`
}

// OpenKeys are the keys of middleware.BreakerKey whose circuit breakers are open on one instance.
type OpenKeys struct {
	Count  int       `json:"count"`
	Oldest []OpenKey `json:"oldest"` // Up to five, those that opened first.
}

// OpenKey is a key whose circuit breaker is open.
type OpenKey struct {
	Key   string    `json:"key"`
	Cause string    `json:"cause"`
	Since time.Time `json:"since"`
}

// These limits keep a report within MySQL's 64 KiB blob, even if JSON takes six bytes for each character.
const (
	maxReportedKeys  = 5
	maxKeyCauseBytes = 200
)

// keyLister returns the number of open keys, and up to limit of them, oldest first, with times by this process's clock.
type keyLister = func(limit int) (count int, oldest []scheduler.OpenKey)

// ReportOpenKeys makes the member's reports include the open keys. Each heartbeat calls list, from its own goroutine.
func ReportOpenKeys(m *Member, list keyLister) { m.listOpenKeys.Store(&list) }

func (m *Member) openKeys() OpenKeys {
	list := m.listOpenKeys.Load()
	if list == nil {
		return OpenKeys{}
	}
	count, oldest := (*list)(maxReportedKeys)
	open := OpenKeys{Count: count}
	for _, k := range oldest {
		cause := strings.ToValidUTF8(k.Cause[:min(len(k.Cause), maxKeyCauseBytes)], "")
		open.Oldest = append(open.Oldest, OpenKey{Key: k.Key, Cause: cause, Since: k.Since})
	}
	return open
}

// clockTolerance is how far the clocks must drift for a report to count as changed. Each measurement differs a little.
const clockTolerance = time.Second

// snapshot is a report with its times by this process's clock, so that it stays the same while nothing happens.
type snapshot storedReport

func (s snapshot) encode() ([]byte, error) {
	times := []*time.Time{&s.Began, &s.Last, &s.WaitsSince, &s.Breaker.Since, &s.Minute}
	s.OpenKeys.Oldest = slices.Clone(s.OpenKeys.Oldest)
	for i := range s.OpenKeys.Oldest {
		times = append(times, &s.OpenKeys.Oldest[i].Since)
	}
	for _, t := range times {
		if !t.IsZero() {
			*t = t.Add(s.Clock)
		}
	}
	return json.Marshal(storedReport(s))
}

// decodeReport returns a report whose Minutes end at now, which is by the database's clock.
func decodeReport(encoded []byte, now time.Time) storedReport {
	var r storedReport
	_ = json.Unmarshal(encoded, &r) // Ignore errors: another release may use another format.
	if !r.Minute.IsZero() && now.After(r.Minute) {
		passed := min(int(now.Sub(r.Minute)/time.Minute), len(r.Minutes))
		r.Minutes = append(r.Minutes[passed:], make([]int, passed)...)
	}
	return r
}

// agreesOnLeadership reports whether the snapshot agrees with a report in every field that affects the election.
func (s snapshot) agreesOnLeadership(r Report, relay *relayReport) bool {
	return s.Hangs == r.Hangs && s.Breaker.Open == r.Breaker.Open && reflect.DeepEqual(s.Relay, relay)
}

// saysTheSame reports whether a reader would learn nothing from s that the earlier snapshot does not tell.
func (s snapshot) saysTheSame(earlier snapshot) bool {
	if (s.Clock - earlier.Clock).Abs() < clockTolerance {
		s.Clock = earlier.Clock
	}
	// Ignore the counts per minute. decodeReport shifts them as time passes, and a completed message also changes Last.
	s.Minute, s.Minutes = earlier.Minute, earlier.Minutes
	return reflect.DeepEqual(s, earlier)
}

// maxWarningBytes bounds a set's size in JSON. A report has two sets, may be written every second, and must fit into
// MySQL's 64 KiB blob.
const maxWarningBytes = 12 << 10

// warningSet keeps the most recent distinct warnings. It is safe for concurrent use.
type warningSet struct {
	mu       sync.Mutex
	warnings []string
	bytes    int
}

func (s *warningSet) add(warning string) (isNew bool) {
	warning = text.Cut(warning)
	s.mu.Lock()
	defer s.mu.Unlock()
	if slices.Contains(s.warnings, warning) {
		return false
	}
	s.warnings = append(s.warnings, warning)
	s.bytes += encodedSize(warning)
	for s.bytes > maxWarningBytes {
		s.bytes -= encodedSize(s.warnings[0])
		s.warnings = s.warnings[1:]
	}
	return true
}

func (s *warningSet) list() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.warnings)
}

func encodedSize(warning string) int {
	encoded, _ := json.Marshal(warning) // Every string can be encoded.
	return len(encoded)
}

// Warn adds a warning to the member's report. It reports whether the warning is new, so that the caller logs it once.
// A warning is truncated to 1 KiB, and the oldest ones are dropped beyond 12 KiB.
func (m *Member) Warn(warning string) (isNew bool) { return m.warnings.add(warning) }

// Retract removes a warning that no longer applies from the member's report.
func (m *Member) Retract(warning string) { m.warnings.remove(text.Cut(warning)) }

func (s *warningSet) remove(warning string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.Index(s.warnings, warning); i >= 0 {
		s.warnings = slices.Delete(s.warnings, i, i+1)
		s.bytes -= encodedSize(warning)
	}
}
