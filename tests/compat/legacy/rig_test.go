// Package legacy_test runs today's code on data that a program built from commit 08c0709 has written.
package legacy_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const patience = 2 * time.Minute

// build compiles testdata/service in $1. The tests' versions of the dependencies are in the build cache already.
const build = `git archive -o "$1/source.tar" 08c0709
tar -xf "$1/source.tar" -C "$1"
cp -R tests/go.mod tests/go.sum tests/compat/legacy/testdata/service "$1"
cd "$1"
library=github.com/watermillidempotent/watermill-idempotent
go mod edit -module $library -droprequire $library -dropreplace $library
GOWORK=off go build -mod=mod -buildvcs=false -ldflags=-s -o old ./service`

var oldProgram string

func TestMain(m *testing.M) {
	child.Main(importUntilKilled)
	if err := buildAndRun(m); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func buildAndRun(m *testing.M) error {
	dir, err := os.MkdirTemp("", "legacy")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir) //nolint:errcheck // It is a temporary directory.
	cmd := exec.Command("sh", "-ec", build, "build", dir)
	cmd.Dir = "../../.."
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build commit 08c0709, which needs the full git history: %w\n%s", err, output)
	}
	oldProgram = filepath.Join(dir, "old")
	m.Run()
	return nil
}

// report is what the old program prints.
type report struct {
	Delivered map[string][]*message.Message
	InBroker  []*message.Message
	Payments  map[string]string
	Values    []string
}

func runOld(t *testing.T, args ...string) report {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, oldProgram, args...)
	cmd.Stderr = t.Output()
	var r report
	require.NoError(t, json.Unmarshal(testdb.Must(cmd.Output())(t), &r))
	return r
}

// oldData is a database that the old program has left.
type oldData struct {
	report
	db, ledgerDB *sql.DB
	bills, mails int // unpublished: returned by a handler, and in the outbox
}

func writeOldData(t *testing.T, database *testdb.Database, bills int) oldData {
	t.Helper()
	ledger, mails := database, 12
	if database.Driver.Dialect == sqldb.SQLite {
		ledger, mails = testdb.Create(t, database.Driver), 0
	}
	r := runOld(t, "sql", database.Driver.Name, string(database.Driver.Dialect), database.DSN, ledger.DSN, strconv.Itoa(bills))
	return oldData{report: r, db: database.Open(t), ledgerDB: ledger.Open(t), bills: bills, mails: mails}
}

func event(entity string, number int) *message.Message {
	id := fmt.Sprintf("%s-%d", entity, number)
	msg := message.NewMessage(id, []byte("\xff"+id))
	msg.Metadata = message.Metadata{"event_id": id, "number": strconv.Itoa(number), ordering.PartitionKeyMetadata: entity}
	return msg
}

func ids(entity string, first, last int) []string {
	var all []string
	for n := first; n <= last; n++ {
		all = append(all, event(entity, n).UUID)
	}
	return all
}

// recorder is a publisher that keeps the ids of intact messages, by topic.
type recorder struct {
	mu  sync.Mutex
	ids map[string][]string
}

func (r *recorder) Close() error { return nil }

func (r *recorder) Publish(topic string, messages ...*message.Message) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ids == nil {
		r.ids = map[string][]string{}
	}
	for _, msg := range messages {
		if string(msg.Payload) == "\xff"+msg.UUID && msg.Metadata["event_id"] != "" {
			r.ids[topic] = append(r.ids[topic], msg.UUID)
		}
	}
	return nil
}

func (r *recorder) handle(msg *message.Message) error {
	return r.Publish(message.HandlerNameFromCtx(msg.Context()), msg)
}

func (r *recorder) get(topic string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.ids[topic])
}

func (r *recorder) await(t *testing.T, topic string, want ...string) {
	t.Helper()
	assert.Eventually(t, func() bool { return len(r.get(topic)) >= len(want) }, patience, 10*time.Millisecond)
	require.Equal(t, want, r.get(topic), topic)
}
