package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const noServers = `make test cannot start its servers:
%w

"go test ./..." runs the tests that need no server, if no TEST_* variable is set.
To take the servers from containers instead, follow compose.yaml`

// runQuick is make test. It runs go test on exactly the named servers and SQLite, all of which are required, and ends
// with a line of totals. Tests that need another server are counted as left to make test-all.
func runQuick(ctx context.Context, m *services.Manager, names []services.Name, testArgs []string) (err error) {
	if err := checkStartable(runtime.GOOS, m.Status(ctx, names...)); err != nil {
		return fmt.Errorf(noServers, err)
	}

	// Go caches no test binaries, but does not link one again that it finds up to date in the output folder.
	binaries := filepath.Join(m.Repository(), ".services", "bin") + "/"
	testArgs = append([]string{"-o", binaries, "-ldflags=-s -w"}, testArgs...)

	// Downloading and starting the servers is mostly waiting, so the compiler works meanwhile.
	compile := exec.CommandContext(ctx, "go", append([]string{"test", "-c"}, testArgs...)...)
	compile.Stderr = os.Stderr
	if err := compile.Start(); err != nil {
		return err
	}
	servers := m.Up(ctx, names...)
	defer func() { err = errors.Join(err, stopStarted(ctx, m, servers)) }()
	if err := services.Errors(servers); err != nil { // A download has failed, for example.
		_ = compile.Process.Signal(os.Interrupt)
		_ = compile.Wait()
		return fmt.Errorf(noServers, err)
	}
	if err := compile.Wait(); err != nil {
		return err
	}

	only := []string{"sqlite"}
	for _, name := range names {
		only = append(only, string(name.Server()))
	}
	cmd := commandWith(ctx, m, servers, append([]string{"go", "test", "-json"}, testArgs...))
	cmd.Env = append(cmd.Env, need.RequireVariable+"=1", need.OnlyVariable+"="+strings.Join(only, ","))
	cmd.Stderr = os.Stderr
	events, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	count, err := summarize(events, os.Stdout)
	err = errors.Join(err, cmd.Wait())
	fmt.Printf("%d passed, %d failed. make test-all adds %d that need MariaDB or another server, "+
		"the race detector, and the suites with faults in tests/.\n", count.passed, count.failed, count.left)
	return err
}

// checkStartable returns the obstacles that are known without trying to start the servers.
func checkStartable(system string, servers []services.Server) error {
	var unavailable []services.Server
	for _, server := range servers {
		switch {
		case server.Err == nil:
		case server.Source == services.Environment:
			unavailable = append(unavailable, server)
		case system != "linux":
			server.Err = fmt.Errorf("starting it needs Linux, and this is %s", system)
			unavailable = append(unavailable, server)
		}
	}
	return services.Errors(unavailable)
}

// totals counts tests and subtests.
type totals struct{ passed, failed, left int }

// testEvent is a line of go test -json. Test is empty for an event of a whole package.
type testEvent struct {
	Action, Package, Test, Output string
}

// summarize prints a line for each package that has tests, and the output of each test that fails or never ends.
func summarize(events io.Reader, out io.Writer) (totals, error) {
	var count totals
	unfinished := map[string]map[string]string{} // the output so far, by package and test
	decoder := json.NewDecoder(events)
	for {
		var event testEvent
		if err := decoder.Decode(&event); errors.Is(err, io.EOF) {
			return count, nil
		} else if err != nil {
			_, drainErr := io.Copy(out, io.MultiReader(decoder.Buffered(), events))
			return count, errors.Join(err, drainErr)
		}
		if unfinished[event.Package] == nil {
			unfinished[event.Package] = map[string]string{}
		}
		if _, err := io.WriteString(out, count.add(event, unfinished[event.Package])); err != nil {
			return count, err
		}
	}
}

// add counts an event and returns the text to print for it. Outputs has the output of the package's unfinished tests.
func (c *totals) add(event testEvent, outputs map[string]string) (text string) {
	switch event.Action {
	case "build-output":
		return event.Output
	case "output":
		if !strings.HasPrefix(event.Output, "=== ") && event.Output != "PASS\n" {
			outputs[event.Test] += event.Output
		}
		return ""
	case "pass", "fail", "skip":
		text = outputs[event.Test]
		delete(outputs, event.Test)
	default:
		return ""
	}
	switch {
	case event.Test == "" && event.Action == "skip": // The package has no tests.
		return ""
	case event.Test == "":
		for _, output := range outputs { // A panic or the timeout has ended these tests.
			text = output + text
		}
		return text
	case event.Action == "fail":
		c.failed++
		return text
	case event.Action == "skip":
		c.left++
	default:
		c.passed++
	}
	// go test attributes the report of a panic or timeout to the test that ended last. It names the tests that still ran.
	if start := strings.Index("\n"+text, "\npanic: "); start >= 0 {
		return text[start:]
	}
	return ""
}
