package middleware_test

import (
	"strings"
	"sync"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// rigSettings apply to all rigs of a test and its subtests. With them, a test can rerun others in another set-up.
type rigSettings struct {
	minimalTables bool           // The store has only two tables.
	virtualDriver *testdb.Driver // The database of tests in virtual time, or nil for SQLite.
}

var (
	onTwoTables   = rigSettings{minimalTables: true}
	tableSettings = map[string]rigSettings{"OnAllTables": {}, "OnTwoTables": onTwoTables}
)

// A subtest has no link to its parent other than the prefix of its name, so that is the key.
var (
	settingsMu     sync.Mutex
	settingsByTest = map[string]rigSettings{}
)

// configureRigs replaces the settings for t and its subtests.
func configureRigs(t *testing.T, settings rigSettings) {
	settingsMu.Lock()
	defer settingsMu.Unlock()
	settingsByTest[t.Name()+"/"] = settings
}

// settingsOf returns the settings of t, or of its nearest parent that has any.
func settingsOf(t testing.TB) rigSettings {
	settingsMu.Lock()
	defer settingsMu.Unlock()
	nearest := ""
	for test := range settingsByTest {
		if strings.HasPrefix(t.Name()+"/", test) && len(test) > len(nearest) {
			nearest = test
		}
	}
	return settingsByTest[nearest]
}

// virtualDriver returns the driver for a test in virtual time.
func virtualDriver(t *testing.T) testdb.Driver {
	if driver := settingsOf(t).virtualDriver; driver != nil {
		return *driver
	}
	return testdb.SQLite
}
