package membership

import (
	"encoding/json"
	"slices"
	"sync"

	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// maxWarningBytes bounds a set's size in JSON. A report has two sets, is written every second, and must fit into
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
