package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// matrix runs one set of test binaries against many server versions.
type matrix struct {
	root string // the repository
	dir  string // binaries, logs and the servers' data
}

func runMatrix(ctx context.Context, manager *services.Manager, args []string) error {
	flags := flag.NewFlagSet("matrix", flag.ContinueOnError)
	jobs := flags.Int("jobs", 3, "how many rows run at once")
	if err := flags.Parse(args); err != nil {
		return err
	}
	if *jobs < 1 {
		return fmt.Errorf("-jobs is %d: use 1 or more", *jobs)
	}
	rows, err := selectRows(flags.Args())
	if err != nil {
		return err
	}
	m := matrix{root: manager.Repository(), dir: filepath.Join(manager.StateFolder(), "matrix")}
	if err := m.build(ctx, rows); err != nil {
		return err
	}

	failures := make([]error, len(rows))
	slots := make(chan struct{}, *jobs)
	var running sync.WaitGroup
	for i, r := range rows {
		slots <- struct{}{}
		if ctx.Err() != nil {
			break
		}
		running.Go(func() {
			defer func() { <-slots }()
			begin, verdict := time.Now(), "ok"
			counts, err := m.runRow(ctx, r)
			if err != nil {
				verdict, failures[i] = "FAIL", fmt.Errorf("%s: %w", r.version, err)
			}
			fmt.Printf("%-4s %-14s %4.0fs  %s\n", verdict, r.version, time.Since(begin).Seconds(), counts)
		})
	}
	running.Wait()
	fmt.Printf("In %s, ROW.log has a row's output, and ROW.skipped its skipped tests with their reasons.\n", m.dir)
	return errors.Join(errors.Join(failures...), ctx.Err())
}

// build compiles each suite once, without the race detector: make test-all has that, and it does not depend on a version.
func (m matrix) build(ctx context.Context, rows []row) error {
	args := []string{"test", "-c", "-vet=off", "-o", filepath.Join(m.dir, "bin") + "/"}
	for _, r := range rows {
		for _, s := range r.suites {
			if !slices.Contains(args, "./"+s.dir) {
				args = append(args, "./"+s.dir)
			}
		}
	}
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = m.root, os.Stdout, os.Stderr
	return cmd.Run()
}

// runRow runs all suites of a row on servers of its own, and returns the results of their tests.
func (m matrix) runRow(ctx context.Context, r row) (counts tally, err error) {
	manager, err := services.Open(filepath.Join(m.dir, string(r.version)))
	if err != nil {
		return counts, err
	}
	manager.Log(logLine)
	servers := manager.Up(ctx, r.servers()...)
	defer func() { err = errors.Join(err, discard(ctx, manager)) }()
	if err := services.Errors(servers); err != nil {
		return counts, err
	}
	log, err := os.Create(manager.StateFolder() + ".log")
	if err != nil {
		return counts, err
	}

	only := []string{"pgbouncer"} // Tests start it themselves, in front of a selected PostgreSQL.
	for _, name := range r.servers() {
		only = append(only, string(name.Server()))
	}
	only = append(only, r.allowed...)
	env := append([]string{need.RequireVariable + "=1", need.OnlyVariable + "=" + strings.Join(only, ",")}, r.env...)
	var failures []error
	for _, s := range r.suites {
		if ctx.Err() != nil {
			failures = append(failures, ctx.Err())
			break
		}
		binary := filepath.Join(m.dir, "bin", filepath.Base(s.dir)+".test")
		program := append([]string{binary, "-test.v", "-test.parallel=6", "-test.timeout=15m"}, s.flags...)
		cmd := commandWith(ctx, manager, servers, program)
		cmd.Dir, cmd.Env = filepath.Join(m.root, s.dir), append(cmd.Env, env...)
		begin := time.Now()
		out, runErr := cmd.CombinedOutput()
		_, logErr := fmt.Fprintf(log, "%s# %s took %.1fs\n", out, s.dir, time.Since(begin).Seconds())
		counts.add(s.dir, string(out))
		if err := errors.Join(suiteError(string(out), runErr), logErr); err != nil {
			failures = append(failures, fmt.Errorf("%s (see %s): %w", s.dir, log.Name(), err))
		}
	}
	listErr := os.WriteFile(manager.StateFolder()+".skipped", []byte(strings.Join(counts.skipped, "")), 0o600)
	return counts, errors.Join(append(failures, listErr, log.Close())...)
}

// tally has the results of tests and subtests.
type tally struct {
	passed, failed int
	skipped        []string // a line for each: the suite, the test and the reason, separated by tabs
}

func (t tally) String() string {
	return fmt.Sprintf("%d passed, %d failed, %d skipped", t.passed, t.failed, len(t.skipped))
}

var (
	testHeading = regexp.MustCompile(`^=== (?:RUN|CONT|NAME) +(\S+)`)
	testMessage = regexp.MustCompile(`^ +\S+\.go:\d+: (.*)`)
	testResult  = regexp.MustCompile(`^ *--- (PASS|FAIL|SKIP): (\S+)`)
)

// add reads the verbose output of a suite. The reason for a skip is the last message of that test.
func (t *tally) add(dir, output string) {
	var current string
	lastMessages := map[string]string{}
	for line := range strings.Lines(output) {
		if heading := testHeading.FindStringSubmatch(line); heading != nil {
			current = heading[1]
		}
		if message := testMessage.FindStringSubmatch(line); message != nil {
			lastMessages[current] = message[1]
		}
		switch result := testResult.FindStringSubmatch(line); {
		case result == nil:
		case result[1] == "PASS":
			t.passed++
		case result[1] == "FAIL":
			t.failed++
		default:
			t.skipped = append(t.skipped, dir+"\t"+result[2]+"\t"+lastMessages[result[2]]+"\n")
		}
	}
}

// suiteError names the failed tests in a binary's output. A pattern that matches no test is a failure too.
func suiteError(output string, runErr error) error {
	failures := []error{runErr}
	for line := range strings.Lines(output) {
		if strings.HasPrefix(line, "--- FAIL") || strings.HasPrefix(line, "testing: warning: no tests to run") {
			failures = append(failures, errors.New(strings.TrimSpace(line)))
		}
	}
	return errors.Join(failures...)
}

// discard stops a row's servers and deletes their data, even if a signal has cancelled ctx.
func discard(ctx context.Context, manager *services.Manager) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
	defer cancel()
	if err := manager.Down(ctx, manager.Known()...); err != nil {
		return err
	}
	return os.RemoveAll(manager.StateFolder())
}
