package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const shutdownTimeout = 2 * time.Minute

// run runs a program with the servers' variables. Unless servers are required, it continues without those that cannot
// start and lists them at the end. A server that was given in a variable must always answer.
func run(ctx context.Context, m *services.Manager, names []services.Name, program []string, out io.Writer) (err error) {
	servers := m.Up(ctx, names...)
	defer func() { err = errors.Join(err, stopStarted(ctx, m, servers)) }()
	for _, server := range servers {
		if server.Err == nil {
			continue
		}
		if need.Required() || server.Source == services.Environment {
			return services.Errors(servers)
		}
		logLine(fmt.Sprintf("continuing without %s: %v", server.Name, server.Err))
	}

	skipLog, err := os.CreateTemp(m.StateFolder(), "skipped-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, skipLog.Close(), os.Remove(skipLog.Name())) }()

	cmd := commandWith(ctx, m, servers, program)
	cmd.Env = append(cmd.Env, need.SkipLogVariable+"="+skipLog.Name())
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, out, os.Stderr
	runErr := cmd.Run()
	skipped, readErr := io.ReadAll(skipLog)
	_, writeErr := io.WriteString(out, skipReport(servers, string(skipped)))
	return errors.Join(runErr, readErr, writeErr)
}

// commandWith returns a command whose environment leads to the servers.
func commandWith(ctx context.Context, m *services.Manager, servers []services.Server, program []string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, program[0], program[1:]...)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = shutdownTimeout
	cmd.Env = append(os.Environ(),
		services.DownloadVariable+"=1",
		services.StateVariable+"="+m.StateFolder(),
		services.CacheVariable+"="+m.CacheFolder(),
		"npm_config_cache="+filepath.Join(m.CacheFolder(), "npm"), // The browser tests would write to ~/.npm.
	)
	for _, server := range servers {
		for _, variable := range server.Variables {
			cmd.Env = append(cmd.Env, variable.Name+"="+variable.Value)
		}
	}
	return cmd
}

// stopStarted stops the servers that were not running before, even if a signal has cancelled ctx.
func stopStarted(ctx context.Context, m *services.Manager, servers []services.Server) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
	defer cancel()
	var started []services.Name
	for _, server := range servers {
		if server.Started {
			started = append(started, server.Name)
		}
	}
	return m.Down(ctx, started...)
}

// skipReport lists each missing server with its reason and the number of tests in the skip log that needed it.
func skipReport(servers []services.Server, skipLog string) string {
	reasons, counts := map[string]string{}, map[string]int{}
	for line := range strings.Lines(skipLog) {
		server, reason, _ := strings.Cut(strings.TrimSpace(line), "\t")
		reasons[server] = reason
		counts[server]++
	}
	// A test only knows that a variable is unset, so the reason for the failed start takes precedence.
	for _, server := range servers {
		if server.Err != nil {
			reasons[string(server.Name.Server())], _, _ = strings.Cut(server.Err.Error(), "\n")
		}
	}
	var report strings.Builder
	for _, server := range slices.Sorted(maps.Keys(reasons)) {
		fmt.Fprintf(&report, "SKIPPED %d test(s) that need %s: %s\n", counts[server], server, reasons[server])
	}
	return report.String()
}

// exitStatus returns the status of the program that failed, or 1 for any other error.
func exitStatus(err error) int {
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		return max(exit.ExitCode(), 1)
	}
	return 1
}
