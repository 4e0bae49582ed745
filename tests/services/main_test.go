package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const childVariable = "SERVICES_TEST_CHILD"

// The test runs itself as the program. MariaDB 1 is a server that no machine has and that cannot be downloaded.
func TestMissingServerIsListedOrFailsWhereRequired(t *testing.T) {
	if os.Getenv(childVariable) != "" {
		need.Variable(t, "TEST_ABSENT_URL")
		t.Fatal("the test continued without its server")
	}
	t.Setenv(childVariable, "1")
	t.Setenv(need.OnlyVariable, "")
	manager, err := services.Open(t.TempDir())
	require.NoError(t, err)
	self, missing := []string{os.Args[0], "-test.run=^" + t.Name() + "$"}, []services.Name{"mariadb@1"}

	t.Setenv(need.RequireVariable, "")
	var out strings.Builder
	require.NoError(t, run(t.Context(), manager, missing, self, &out))
	require.Contains(t, out.String(), "SKIPPED 1 test(s) that need absent: TEST_ABSENT_URL is not set")
	require.Contains(t, out.String(), "that need mariadb: ")
	require.Equal(t, 7, exitStatus(run(t.Context(), manager, missing, []string{"sh", "-c", "exit 7"}, &out)))

	t.Setenv(need.RequireVariable, "1")
	require.ErrorContains(t, run(t.Context(), manager, missing, []string{"true"}, &out), "mariadb@1")
	out.Reset()
	require.Error(t, run(t.Context(), manager, nil, self, &out))
	require.Contains(t, out.String(), "TEST_ABSENT_URL is not set")
}

func TestGivenServerMustAnswer(t *testing.T) {
	t.Setenv(need.RequireVariable, "")
	t.Setenv("TEST_MARIADB_DSN", "malformed")
	manager, err := services.Open(t.TempDir())
	require.NoError(t, err)
	err = run(t.Context(), manager, []services.Name{services.MariaDB}, []string{"true"}, t.Output())
	require.ErrorContains(t, err, "the server in TEST_MARIADB_DSN does not answer")
}

func TestRowsAreSelectedByPrefix(t *testing.T) {
	t.Parallel()
	rows, err := selectRows([]string{"postgres@14", "mysql@8", "mysql@8.4", "kafka"})
	require.NoError(t, err)
	var names []services.Name
	for _, r := range rows {
		names = append(names, r.version)
	}
	require.ElementsMatch(t, []services.Name{"postgres@14", "mysql@8.0", "mysql@8.4", "kafka@2.8.2", "kafka@3.9.1"}, names)
	_, err = selectRows([]string{"postgres@13"})
	require.ErrorContains(t, err, "postgres@14")
}

func TestRowsNameExistingSuites(t *testing.T) {
	t.Parallel()
	for _, r := range allRows() {
		for _, s := range r.suites {
			tests, err := filepath.Glob(filepath.Join("..", "..", s.dir, "*_test.go"))
			require.NoError(t, err)
			require.NotEmpty(t, tests, s.dir)
		}
	}
}

func TestSuiteThatRunsNoTestFails(t *testing.T) {
	t.Parallel()
	require.NoError(t, suiteError("--- PASS: TestA\nPASS\n", nil))
	require.Error(t, suiteError("testing: warning: no tests to run\nPASS\n", nil))
	require.ErrorContains(t, suiteError("--- FAIL: TestA\n", errors.New("exit status 1")), "TestA")
}

func TestSkippedTestsAreListedWithTheirOwnReasons(t *testing.T) {
	t.Parallel()
	var counts tally
	counts.add("tests/kafka", `=== RUN   TestA
=== RUN   TestA/old
    a_test.go:7: connected
=== CONT  TestB
    b_test.go:9: wrong
=== NAME  TestA/old
    a_test.go:8: the broker is too old
=== NAME  TestB
    b_test.go:10: still wrong
--- FAIL: TestB (0.00s)
--- PASS: TestA (0.00s)
    --- SKIP: TestA/old (0.00s)
`)
	require.Equal(t, "1 passed, 1 failed, 1 skipped", counts.String())
	require.Equal(t, []string{"tests/kafka\tTestA/old\tthe broker is too old\n"}, counts.skipped)
}
