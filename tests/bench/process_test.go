//go:build unix

package bench_test

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// patience bounds the waits that are not measured.
const patience = 3 * time.Minute

// binaries has the builds of the service, by whether they use the last release. TestMain deletes them.
var binaries = map[bool]string{}

// serviceBinary compiles the service against today's code or against the last release, once.
func serviceBinary(b *testing.B, isReleased bool) string {
	if binaries[isReleased] != "" {
		return binaries[isReleased]
	}
	if buildDir == "" {
		buildDir = testdb.Must(os.MkdirTemp("", "bench"))(b)
	}
	dir, tags, path := ".", "", filepath.Join(buildDir, versions[isReleased])
	if isReleased {
		dir, tags = filepath.Join(baseline.Last.Checkout(b), "tests", "bench"), "released"
		for _, pkg := range []string{"service", "workload", "distant"} {
			require.NoError(b, os.RemoveAll(filepath.Join(dir, pkg)))
			require.NoError(b, os.CopyFS(filepath.Join(dir, pkg), os.DirFS(pkg)))
		}
	}
	baseline.Go(b, dir, "build", "-tags", tags, "-o", path, "./service")
	binaries[isReleased] = path
	return path
}

// process is a running service.
type process struct {
	b      *testing.B
	cmd    *exec.Cmd
	stdin  io.Writer
	lines  chan string
	killed atomic.Bool
}

func startService(b *testing.B, config workload.Config) *process {
	return startProcess(b, serviceBinary(b, config.Baseline), string(testdb.Must(json.Marshal(config))(b)))
}

func startProcess(b *testing.B, program string, args ...string) *process {
	var stderr bytes.Buffer
	p := &process{b: b, cmd: exec.Command(program, args...), lines: make(chan string, 1000)}
	p.cmd.Stderr = &stderr
	p.stdin = testdb.Must(p.cmd.StdinPipe())(b)
	stdout := bufio.NewScanner(testdb.Must(p.cmd.StdoutPipe())(b))
	require.NoError(b, p.cmd.Start())
	go func() {
		defer close(p.lines)
		for stdout.Scan() {
			p.lines <- stdout.Text()
		}
		if err := p.cmd.Wait(); !p.killed.Load() {
			b.Errorf("the service exited: %v\n%s", err, &stderr)
		}
	}()
	b.Cleanup(p.kill)
	return p
}

// kill returns when the process is gone. It can be repeated.
func (p *process) kill() {
	p.killed.Store(true)
	_ = p.cmd.Process.Kill()
	for range p.lines {
	}
}

// number returns the next number that the service prints.
func (p *process) number() float64 {
	select {
	case line := <-p.lines:
		return testdb.Must(strconv.ParseFloat(line, 64))(p.b)
	case <-time.After(patience):
		p.b.Fatal("the service does not answer")
		return 0
	}
}

func (p *process) ask(command string) float64 {
	testdb.Must(fmt.Fprintln(p.stdin, command))(p.b)
	return p.number()
}
