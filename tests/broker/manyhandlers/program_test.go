//go:build unix

package manyhandlers_test

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

const exampleSource = "../../../examples/cqrs/main.go"

// buildExample compiles examples/cqrs, with each key of edits replaced by its value.
func buildExample(t *testing.T, edits map[string]string) (binary string) {
	source := manual.Read(t, exampleSource)
	for before, after := range edits {
		require.Equal(t, 1, strings.Count(source, before), "occurrences of %q", before)
		source = strings.Replace(source, before, after, 1)
	}
	binary = filepath.Join(t.TempDir(), "cqrs")
	require.NoError(t, os.WriteFile(binary+".go", []byte(source), 0o600))
	baseline.Go(t, ".", "build", "-ldflags=-s", "-o", binary, binary+".go")
	return binary
}

// createTables runs the statements in a program's package comment.
func (r *rig) createTables(source string) {
	for _, table := range regexp.MustCompile(`CREATE TABLE .*`).FindAllString(manual.Read(r.T, source), -1) {
		testdb.Exec(r, r.db, table)
	}
}

// instance is a process of examples/cqrs, in any of its releases.
type instance struct {
	t       *testing.T
	cmd     *exec.Cmd
	address string          // It is also the application_name in PostgreSQL.
	log     strings.Builder // Read it only after the process has ended.
	end     sync.Once
}

// launch adds an instance, and waits for its readiness probe.
func (r *rig) launch(binary string) *instance {
	i := r.spawn(binary)
	i.awaitReady()
	return i
}

func (r *rig) spawn(binary string) *instance {
	listener := testdb.Must(new(net.ListenConfig).Listen(r.Context(), "tcp", "127.0.0.1:0"))(r)
	i := &instance{t: r.T, address: listener.Addr().String()}
	require.NoError(r, listener.Close())

	dsn := r.database.With(r, "application_name", i.address).DSN
	i.cmd = exec.CommandContext(context.WithoutCancel(r.Context()), binary, "-prefix", r.prefix, "-address", i.address)
	i.cmd.Env, i.cmd.Stderr = append(i.cmd.Environ(), "BROKER_URL="+r.url, "POSTGRES_DSN="+dsn), &i.log
	require.NoError(r, i.cmd.Start())
	r.Cleanup(func() {
		i.stop()
		r.checkLog(i.log.String())
	})
	return i
}

func (i *instance) awaitReady() {
	require.Eventually(i.t, func() bool {
		response, err := http.Get("http://" + i.address + "/readyz")
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
	}, patience, pollInterval, "the instance is not ready")
}

// stop requires a graceful shutdown.
func (i *instance) stop() {
	i.end.Do(func() {
		hanging := time.AfterFunc(patience, func() { _ = i.cmd.Process.Kill() })
		defer hanging.Stop()
		assert.NoError(i.t, errors.Join(i.cmd.Process.Signal(syscall.SIGTERM), i.cmd.Wait()))
	})
}

func (i *instance) kill() {
	i.end.Do(func() {
		require.NoError(i.t, i.cmd.Process.Kill())
		require.Error(i.t, i.cmd.Wait())
	})
}

// exampleMessage has the fields of all messages of examples/cqrs.
type exampleMessage struct {
	kind string

	EventID, CommandID, OrderID, Product, Status string `json:",omitempty"`
	Version                                      int    `json:",omitempty"`
}

func encode(payloads ...exampleMessage) (messages []*message.Message) {
	for _, payload := range payloads {
		msg := message.NewMessage(watermill.NewUUID(), must(json.Marshal(payload)))
		msg.Metadata.Set("name", payload.kind)
		messages = append(messages, msg)
	}
	return messages
}

// repeatDuring keeps calling publish while change runs.
func (r *rig) repeatDuring(change func(), publish func() error) {
	ctx, cancel := context.WithCancel(r.Context())
	var producer sync.WaitGroup
	defer producer.Wait()
	defer cancel()
	producer.Go(func() {
		for ctx.Err() == nil && assert.NoError(r, publish()) {
			time.Sleep(20 * time.Millisecond)
		}
	})
	change()
}
