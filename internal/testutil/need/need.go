// Package need decides what happens to a test whose server is missing: it fails where servers are required, and is
// skipped and recorded elsewhere.
package need

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

const (
	// RequireVariable makes a missing server a failure if it is not empty. CI sets it.
	RequireVariable = "TEST_REQUIRE_SERVERS"

	// OnlyVariable is a comma-separated list of servers, such as "postgres,sqlite". If it is not empty, tests that
	// need any other server are skipped. Each row of the version matrix sets it.
	OnlyVariable = "TEST_ONLY_SERVERS"

	// SkipLogVariable names a file that gets a line for each test skipped by [Missing]: the server, a tab, the reason.
	SkipLogVariable = "TEST_SKIP_LOG"
)

// Required reports whether a missing server is a failure.
func Required() bool { return os.Getenv(RequireVariable) != "" }

// Selected skips the test if [OnlyVariable] excludes the server.
func Selected(t testing.TB, server string) {
	t.Helper()
	only := os.Getenv(OnlyVariable)
	if only != "" && !slices.Contains(strings.Split(only, ","), server) {
		t.Skipf("%s is not in %s=%s", server, OnlyVariable, only)
	}
}

// Variable returns a server's address from a variable of the form TEST_<SERVER>_..., and ends the test without one.
func Variable(t testing.TB, variable string) string {
	t.Helper()
	server, _, _ := strings.Cut(strings.ToLower(strings.TrimPrefix(variable, "TEST_")), "_")
	Selected(t, server)
	value := os.Getenv(variable)
	if value == "" {
		Missing(t, server, fmt.Errorf(`%s is not set: eval "$(go run ./tests/services up %s)"`, variable, server))
	}
	return value
}

// Missing ends a test that cannot run because a server or tool is unavailable.
func Missing(t testing.TB, server string, reason error) {
	t.Helper()
	if Required() {
		t.Fatal(reason)
	}
	if err := record(server, reason); err != nil {
		t.Fatal(errors.Join(reason, err))
	}
	t.Skip(reason)
}

func record(server string, reason error) error {
	path := os.Getenv(SkipLogVariable)
	if path == "" {
		return nil
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	// A single append keeps the lines of concurrent test processes apart.
	firstLine, _, _ := strings.Cut(reason.Error(), "\n")
	_, err = file.WriteString(server + "\t" + firstLine + "\n")
	return errors.Join(err, file.Close())
}

// Long reports whether TEST_LONG asks for the long form of a suite: every case, instead of one of each kind.
func Long() bool { return os.Getenv("TEST_LONG") != "" }
