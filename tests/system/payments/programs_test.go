//go:build unix

package payments_test

import (
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

const (
	root    = "../../.."
	example = "examples/payments"
)

var (
	binaries  string // the folder of today's service, held and poisoned
	buildOnce sync.Once
)

func TestMain(m *testing.M) {
	var err error
	if binaries, err = os.MkdirTemp("", "payments"); err != nil {
		log.Fatal(err)
	}
	m.Run()
	_ = os.RemoveAll(binaries)
}

// currentService builds today's programs, and returns the service's path.
func currentService(t *testing.T) (binary string) {
	buildOnce.Do(func() {
		baseline.Go(t, root, "build", "-ldflags=-s", "-o", binaries,
			"./"+example, "./deduplicator/operate/held", "./ordering/broker/poisoned")
	})
	binary = filepath.Join(binaries, "payments")
	require.FileExists(t, binary, "the build has failed in another test")
	return binary
}

// buildService builds a variant of the service in the given checkout.
func buildService(t *testing.T, checkout string, flags ...string) (binary string) {
	binary = filepath.Join(t.TempDir(), "payments")
	args := append([]string{"build", "-ldflags=-s", "-o", binary}, flags...)
	baseline.Go(t, checkout, append(args, "./"+example)...)
	return binary
}

// instance is a process of the service.
type instance struct {
	name  string
	cmd   *exec.Cmd
	ended chan struct{}
}

// start returns an instance whose environment has only the addresses of this shop's mocks and proxies.
func (s *shop) start(binary string) *instance {
	s.started++
	i := &instance{
		name:  fmt.Sprint("instance-", s.started),
		cmd:   exec.CommandContext(s.Context(), binary, "-prefix", s.prefix),
		ended: make(chan struct{}),
	}
	i.cmd.Env = []string{
		"POSTGRES_DSN=" + s.proxiedDSN, "BROKER_URL=" + s.proxiedBrokerURL,
		"STRIPE_URL=" + s.stripe.url, "STRIPE_KEY=" + i.name, "SMTP_ADDRESS=" + s.mail.listen(i.name),
	}
	output := testdb.Must(os.Create(filepath.Join(s.TempDir(), "log")))(s)
	defer func() { assert.NoError(s, output.Close()) }()
	i.cmd.Stderr = output
	require.NoError(s, i.cmd.Start())
	go func() {
		defer close(i.ended)
		_ = i.cmd.Wait() // ProcessState has the result.
	}()
	s.Cleanup(func() {
		<-i.ended
		text := manual.Read(s.T, output.Name())
		assert.LessOrEqual(s, i.cmd.ProcessState.ExitCode(), 0, "%s has crashed", i.name)
		assert.Empty(s, regexp.MustCompile(`.*Check the set-up.*`).FindAllString(text, -1))
		if s.Failed() {
			s.Logf("the log of %s ends with:\n%s", i.name, text[max(0, len(text)-6000):])
		}
	})
	// Until its router runs, an instance survives neither SIGTERM nor an outage.
	s.await("the start of "+i.name, func() bool {
		require.False(s, async.IsClosed(i.ended), "%s has ended", i.name)
		return strings.Count(manual.Read(s.T, output.Name()), "Starting handler") == 2
	})
	return i
}

func (s *shop) kill(i *instance) {
	require.NoError(s, i.cmd.Process.Kill())
	<-i.ended
}

func (s *shop) sigterm(i *instance) { require.NoError(s, i.cmd.Process.Signal(syscall.SIGTERM)) }

func (s *shop) awaitCleanExit(i *instance) {
	s.Helper()
	s.await("the exit of "+i.name, func() bool { return async.IsClosed(i.ended) })
	require.True(s, i.cmd.ProcessState.Success(), i.cmd.ProcessState)
}
