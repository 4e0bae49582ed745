package poisoned_test

import (
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// programs is the folder, outside the checkout, in which the programs under test are installed and run.
var programs string

func TestMain(m *testing.M) {
	child.Main(requeueUntilKilled)
	var err error
	if programs, err = os.MkdirTemp("", "poisoned"); err != nil {
		log.Fatal(err)
	}
	defer func() { _ = os.RemoveAll(programs) }()
	m.Run()
}

func build(name string, sources ...string) (string, error) {
	path := filepath.Join(programs, name)
	output, err := exec.Command("go", append([]string{"build", "-ldflags=-s -w", "-o", path}, sources...)...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", name, err, output)
	}
	return path, nil
}

var poisonedProgram = sync.OnceValues(func() (string, error) {
	return build("poisoned", baseline.Module+"/ordering/broker/poisoned")
})

// releasedCommand returns the command of the last release.
func releasedCommand(t testing.TB) func() (string, error) {
	return sync.OnceValues(func() (string, error) {
		dir, path := baseline.Last.SharedCheckout(t), filepath.Join(t.TempDir(), "poisoned")
		baseline.Go(t, dir, "build", "-ldflags=-s -w", "-o", path, "./ordering/broker/poisoned")
		return path, nil
	})
}

// command returns a run of a program for the rig's poison queue.
func (r *rig) command(program func() (string, error), args ...string) *exec.Cmd {
	path, reader := testdb.Must(program())(r), r.reader(r.poisonTopic)
	if reader.Queue != "" && filepath.Base(path) == "poisoned" {
		args = append([]string{args[0], "--queue", reader.Queue}, args[1:]...)
	}
	cmd := exec.CommandContext(r.Context(), path, args...)
	cmd.Dir, cmd.Env = programs, []string{
		"BROKER_URL=" + r.url, "POISONED_TOPIC=" + r.poisonTopic, "POISONED_GROUP=" + reader.Group,
	}
	return cmd
}

// runAndWantExit runs a command, checks its exit code, and returns both outputs.
func (r *rig) runAndWantExit(code int, cmd *exec.Cmd) string {
	r.Helper()
	var output strings.Builder
	cmd.Stdout, cmd.Stderr = &output, &output
	require.NoError(r, cmd.Start())
	err := r.awaitExit(cmd)
	require.Equal(r, code, cmd.ProcessState.ExitCode(), "%s: %v\n%s", cmd, err, &output)
	return output.String()
}

// awaitExit is cmd.Wait with a limit, which leaves a command the time to sit out the election of a cluster.
func (r *rig) awaitExit(cmd *exec.Cmd) error {
	r.Helper()
	const limit = 5 * time.Minute
	killer := time.AfterFunc(limit, func() { _ = cmd.Process.Kill() })
	err := cmd.Wait()
	require.True(r, killer.Stop(), "timed out after %v waiting for the exit of %s", limit, cmd)
	return err
}

// runPoisonedCommand runs the command poisoned, which must succeed, and returns both outputs.
func (r *rig) runPoisonedCommand(args ...string) string {
	r.Helper()
	return r.runAndWantExit(0, r.command(poisonedProgram, args...))
}

// poisonedFails runs the command poisoned, which must exit with 1, and returns both outputs.
func (r *rig) poisonedFails(args ...string) string {
	r.Helper()
	return r.runAndWantExit(1, r.command(poisonedProgram, args...))
}

// toReader is the flag for dead letters that name no reader.
func (r *rig) toReader() string {
	if queue := r.reader(r.topic).Queue; queue != "" {
		return "--to-queue=" + queue
	}
	return "--to-group=" + r.group
}
