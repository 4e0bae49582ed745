package preflight_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// wantLockWarning opens a store with settings in the form of a URL's query. An empty want stands for no warning.
func wantLockWarning(t *testing.T, database testdb.Database, settings, want string) {
	t.Helper()
	separator := "?"
	if strings.Contains(database.DSN, "?") {
		separator = "&"
	}
	database.DSN += separator + settings
	warnings := slices.DeleteFunc(open(t, database.Open(t)).Warnings(), func(warning string) bool {
		return !strings.Contains(warning, "wait for a lock")
	})
	if want == "" {
		require.Empty(t, warnings, settings)
		return
	}
	require.Len(t, warnings, 1, settings)
	require.Regexp(t, want, warnings[0], settings)
}

func TestStatementTimeoutWithoutALowerLockTimeoutIsReportedOnPostgreSQL(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	cases := map[string]string{
		"statement_timeout=0":                       "",
		"lock_timeout=5s":                           "",
		"statement_timeout=2min&lock_timeout=5s":    "",
		"statement_timeout=2min":                    "", // The store's own lock timeout is shorter.
		"statement_timeout=1s":                      "statement_timeout is 1s",
		"statement_timeout=2min&lock_timeout=0":     "statement_timeout is 2m0s .* set lock_timeout below it",
		"statement_timeout=2min&lock_timeout=120s":  "statement_timeout is 2m0s",
		"statement_timeout=2min&lock_timeout=10min": "statement_timeout is 2m0s",
	}
	if count(t, database.Open(t), "SELECT current_setting('server_version_num')::int / 10000") >= 17 {
		cases["transaction_timeout=2min&lock_timeout=0"] = "transaction_timeout is 2m0s"
		cases["transaction_timeout=2min&statement_timeout=5min&lock_timeout=3min"] = "transaction_timeout is 2m0s"
		cases["transaction_timeout=2min&lock_timeout=5s"] = ""
	}
	for settings, want := range cases {
		wantLockWarning(t, *database, settings, want)
	}
}

func TestStatementTimeoutWithoutALowerLockTimeoutIsReportedOnMySQL(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	limit := "max_execution_time=40000"
	if testdb.IsMariaDB(database.Driver) {
		limit = "max_statement_time=40"
	}
	for settings, want := range map[string]string{
		"lock_wait_timeout=100":                "",
		limit:                                  "", // The store's own lock timeouts are shorter.
		limit + "&lock_wait_timeout=60":        "set lock_wait_timeout below it",
		limit + "&innodb_lock_wait_timeout=60": "set innodb_lock_wait_timeout below it",

		limit + "&innodb_lock_wait_timeout=60&lock_wait_timeout=60": "_time is 40s .* set innodb_lock_wait_timeout and lock_wait_timeout below it",
		limit + "&innodb_lock_wait_timeout=5&lock_wait_timeout=5":   "",
	} {
		wantLockWarning(t, *database, settings, want)
	}
}
