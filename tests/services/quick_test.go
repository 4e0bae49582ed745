package main

import (
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestUnavailableServerIsReportedBeforeCompiling(t *testing.T) {
	t.Setenv("TEST_MARIADB_DSN", "malformed")
	manager, err := services.Open(t.TempDir())
	require.NoError(t, err)
	t.Setenv("PATH", "") // Starting the compiler would give another error.
	err = runQuick(t.Context(), manager, []services.Name{services.MariaDB}, nil)
	require.ErrorContains(t, err, "TEST_MARIADB_DSN does not answer")
	require.ErrorContains(t, err, "go test ./...")
}

func TestOtherSystemsNeedGivenServers(t *testing.T) {
	t.Parallel()
	given := services.Server{Name: services.Postgres, Source: services.Environment}
	missing := services.Server{Name: services.Kafka, Err: errors.New("not running")}
	require.NoError(t, checkStartable("linux", []services.Server{given, missing}))
	require.NoError(t, checkStartable("darwin", []services.Server{given}))
	require.EqualError(t, checkStartable("darwin", []services.Server{given, missing}),
		"kafka: starting it needs Linux, and this is darwin")
}

func TestSummaryShowsOnlyPackagesAndWhatWentWrong(t *testing.T) {
	t.Parallel()
	const events = `
		{"Action":"output","Package":"a","Test":"TestGood","Output":"noise\n"}
		{"Action":"pass","Package":"a","Test":"TestGood"}
		{"Action":"skip","Package":"a","Test":"TestOnMariaDB"}
		{"Action":"output","Package":"a","Output":"PASS\n"}
		{"Action":"output","Package":"a","Output":"ok a\n"}
		{"Action":"pass","Package":"a"}
		{"Action":"output","Package":"empty","Output":"? empty [no test files]\n"}
		{"Action":"skip","Package":"empty"}
		{"Action":"output","Package":"b","Test":"TestBad","Output":"=== RUN TestBad\n"}
		{"Action":"output","Package":"b","Test":"TestBad","Output":"got 2, want 1\n"}
		{"Action":"fail","Package":"b","Test":"TestBad"}
		{"Action":"output","Package":"b","Test":"TestHangs","Output":"panic: test timed out\n"}
		{"Action":"output","Package":"b","Output":"FAIL b\n"}
		{"Action":"fail","Package":"b"}
		{"Action":"build-output","Output":"c.go:1: syntax error\n"}`
	var out strings.Builder
	count, err := summarize(strings.NewReader(events), &out)
	require.NoError(t, err)
	require.Equal(t, totals{passed: 1, failed: 1, left: 1}, count)
	require.Equal(t, "ok a\ngot 2, want 1\npanic: test timed out\nFAIL b\nc.go:1: syntax error\n", out.String())
}

// go test attributes a timeout's report to the test that ended last, even if that test has passed.
func TestSummaryShowsATimeoutThatFollowsAPassedTest(t *testing.T) {
	t.Parallel()
	const events = `
		{"Action":"output","Package":"a","Test":"TestGood","Output":"noise\n"}
		{"Action":"output","Package":"a","Test":"TestGood","Output":"panic: test timed out after 20m0s\n"}
		{"Action":"output","Package":"a","Test":"TestGood","Output":"running tests: TestHangs\n"}
		{"Action":"pass","Package":"a","Test":"TestGood"}
		{"Action":"output","Package":"a","Output":"FAIL a\n"}
		{"Action":"fail","Package":"a"}`
	var out strings.Builder
	_, err := summarize(strings.NewReader(events), &out)
	require.NoError(t, err)
	require.Equal(t, "panic: test timed out after 20m0s\nrunning tests: TestHangs\nFAIL a\n", out.String())
}
