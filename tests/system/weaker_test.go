package system_test

import (
	"bufio"
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

var (
	breaks    = regexp.MustCompile(`(?m)^Breaks: (.+)$`)
	namedTest = regexp.MustCompile(`(?m)^Test: (\S+) (\S+)$`) // a package, from the root, and a test in it
)

// TestWeakerRules takes one rule after the other out of a copy of the code, and expects the simulator or
// TestRules to notice, or the test that the patch names.
// Without RULES_WEAKER=1 it only checks that the patches still apply.
func TestWeakerRules(t *testing.T) { //nolint:paralleltest // it would take the processors from TestRules
	patches, err := filepath.Glob("weaker/*.patch")
	if err != nil || len(patches) == 0 {
		t.Fatalf("there are no patches; error %v", err)
	}
	dir := t.TempDir()
	for _, name := range []string{"deduplicator", "examples", "internal", "middleware", "ordering", "tests"} {
		if err := os.CopyFS(filepath.Join(dir, name), os.DirFS(filepath.Join("../..", name))); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"go.mod", "go.sum"} {
		content, err := os.ReadFile(filepath.Join("../..", name))
		if err == nil {
			err = os.WriteFile(filepath.Join(dir, name), content, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	for _, path := range patches {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".patch"), func(t *testing.T) {
			patch, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			promise := breaks.FindSubmatch(patch)
			if promise == nil {
				t.Fatal(`the patch must say which promise it breaks: "Breaks: ..."`)
			}
			apply(t, dir, patch)
			defer apply(t, dir, patch, "--reverse")
			named := namedTest.FindStringSubmatch(string(patch))
			switch {
			case env.Number(t, "RULES_WEAKER", 0) == 0:
			case named != nil:
				expectViolation(t, dir, string(promise[1]), suite{pkg: named[1], flags: []string{"-test.run=^" + named[2] + "$"}})
			case bytes.Contains(patch, []byte("\nNeeds: overlapping transactions\n")):
				expectViolation(t, dir, string(promise[1]), realServers)
			default:
				expectViolation(t, dir, string(promise[1]), simulator)
			}
		})
	}
}

// suite is a test that can catch a patch.
type suite struct {
	pkg        string // a folder of either module, from the root
	flags, env []string
}

var (
	simulator = suite{
		pkg:   "./tests/system/sim",
		flags: []string{"-test.run=^TestRandomSchedules$"},
		env:   []string{"SIM_PROCESSES=1", "SIM_SCHEDULES=2000", "SIM_SEED=1"},
	}
	realServers = suite{
		pkg:   "./tests/system",
		flags: []string{"-test.run=^TestRules$", "-test.failfast"},
		env:   []string{"RULES_EVENTS=1000", "RULES_RUNS=5", "RULES_SEED="},
	}
)

// expectViolation builds a suite from the copy at dir, and runs it until it reports the promise as broken. The suite runs
// in the repository itself, because a test can start a server of its own only there.
func expectViolation(t *testing.T, dir, promise string, s suite) {
	binary := filepath.Join(t.TempDir(), "suite")
	baseline.Go(t, filepath.Join(dir, s.pkg), "test", "-c", "-vet=off", "-ldflags=-s", "-o", binary, ".")
	cmd := exec.CommandContext(t.Context(), binary, append([]string{"-test.v", "-test.timeout=30m"}, s.flags...)...)
	cmd.Dir, cmd.Env, cmd.Stderr = filepath.Join("../..", s.pkg), append(os.Environ(), s.env...), t.Output()
	lines := bufio.NewScanner(check(cmd.StdoutPipe())(t))
	require.NoError(t, cmd.Start())

	var output strings.Builder
	test, caught := "", false
	for lines.Scan() {
		line := strings.TrimSpace(lines.Text())
		output.WriteString(line + "\n")
		if strings.HasPrefix(line, "=== ") {
			test = line[strings.LastIndexByte(line, ' ')+1:]
		}
		if !caught && strings.Contains(line, promise) {
			caught = true
			t.Logf("caught by %s: %s", test, line)
			if s.pkg == simulator.pkg { // The other suite must live to drop its databases.
				_ = cmd.Process.Kill()
			}
		}
	}
	require.NoError(t, lines.Err())
	err := cmd.Wait()
	require.True(t, caught, "%s never reported %q; its result was %v, after this output:\n%s", s.pkg, promise, err, &output)
}

func apply(t *testing.T, dir string, patch []byte, flags ...string) {
	t.Helper()
	command := exec.CommandContext(t.Context(), "git", append([]string{"apply"}, flags...)...)
	command.Dir, command.Stdin = dir, strings.NewReader(string(patch))
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("the patch does not apply; take the rule out of the present code again: %v\n%s", err, output)
	}
}
