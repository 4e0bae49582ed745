package runbooks_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// some returns all cases with TEST_LONG, and otherwise the first.
func some[T any](cases ...T) []T {
	if !need.Long() {
		return cases[:1]
	}
	return cases
}

// programs are the paths of the service and of held.
type programs struct{ service, held string }

// build compiles the command held. The service is this test binary.
func build(t *testing.T) programs {
	t.Helper()
	root := baseline.CurrentRoot(t)
	p := programs{service: testdb.Must(os.Executable())(t), held: filepath.Join(t.TempDir(), "held")}
	baseline.Go(t, root, "build", "-ldflags=-s", "-o", p.held, "./deduplicator/operate/held")
	return p
}

// order is all that the operator knows at first.
const order = "order-7"

// shop is one instance of the service, with its database and its operator.
type shop struct {
	*testing.T
	programs
	settings
	db      *sql.DB
	process *child.Process
	inlet   string
	actions []string // that the operator has taken
}

func newShop(t *testing.T, p programs, database *testdb.Database, config settings) *shop {
	t.Helper()
	s := &shop{T: t, programs: p, settings: config, db: database.Open(t)}
	s.Dialect, s.DSN = database.Driver.Dialect, database.DSN
	testdb.Exec(t, s.db, "CREATE TABLE effects (turn integer NOT NULL, effect varchar(100) NOT NULL)")
	s.start()
	return s
}

func (s *shop) start() {
	s.Helper()
	process := child.SpawnBinary(s.T, s.service, s.settings)
	s.Cleanup(func() {
		if process.Kill(); s.Failed() {
			s.Log(process.Stderr())
		}
	})
	process.Await("its address", func(line string) bool { s.inlet = line; return true })
	s.process = process
}

func (s *shop) deployFix() {
	s.Helper()
	s.process.Terminate()
	s.Fixed = true
	s.start()
}

// send delivers an event of the order until it is acked, and restarts the service whenever it dies. Changes are pairs
// of a metadata field and its value.
func (s *shop) send(number int, payload string, changes ...string) {
	s.Helper()
	metadata := url.Values{
		"event_id": {fmt.Sprint("e", number)}, "order_id": {order}, "number": {fmt.Sprint(number)},
		ordering.PartitionKeyMetadata: {order}, ordering.PublishedAtMetadata: {time.Now().Format(time.RFC3339)},
	}
	for i := 0; i < len(changes); i += 2 {
		metadata.Set(changes[i], changes[i+1])
	}
	client := http.Client{Timeout: 2 * time.Minute}
	for deadline := time.Now().Add(client.Timeout); ; s.start() {
		response, err := client.Post(s.inlet+"?"+metadata.Encode(), "text/plain", strings.NewReader(payload))
		if err == nil {
			require.NoError(s, response.Body.Close())
			require.Equal(s, http.StatusOK, response.StatusCode)
			return
		}
		require.True(s, payload == "crashes" && time.Now().Before(deadline), "no ack: %v", err)
		s.process.Kill()
		time.Sleep(500 * time.Millisecond) // like a supervisor
	}
}

// commandLimit is how long the operator waits for a command to have its effect.
const commandLimit = 5 * time.Minute

// runHeld runs held, and returns its output. Only after a failure does that include the log, where a slow start adds
// a line.
func (s *shop) runHeld(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(s.Context(), commandLimit)
	defer cancel()
	cmd := exec.CommandContext(ctx, s.held, args...)
	cmd.Env = append(cmd.Environ(), "HELD_DSN="+s.DSN, "HELD_USER=ann")
	var logged strings.Builder
	cmd.Stderr = &logged
	out, err := cmd.Output()
	require.NoError(s, ctx.Err(), "waiting for held %v", args)
	if err != nil {
		return string(out) + logged.String(), err
	}
	return string(out), nil
}

// list runs a command that prints messages.
func (s *shop) list(args ...string) (all []operate.Message) {
	s.Helper()
	out, err := s.runHeld(append(args, "--json")...)
	require.NoError(s, err, "held %v: %s", args, out)
	for line := range strings.Lines(out) {
		var m operate.Message
		require.NoError(s, json.Unmarshal([]byte(line), &m), line)
		all = append(all, m)
	}
	return all
}

// find goes from the order's id to that of its one message which is held for a reason.
func (s *shop) find(reason deduplicator.Reason) string {
	s.Helper()
	args := []string{"list", "--reason", string(reason)}
	for _, m := range s.list("find", order) {
		args = append(args, fmt.Sprint(m.ID))
	}
	found := s.list(args...)
	require.Len(s, found, 1, "messages held as %s", reason)
	return fmt.Sprint(found[0].ID)
}

// act changes a message. Like an operator, it repeats the command if an automatic retry was in its way.
func (s *shop) act(action, id string, flags ...string) {
	s.Helper()
	s.actions = append(s.actions, action)
	for deadline := time.Now().Add(commandLimit); ; {
		out, err := s.runHeld(append([]string{action, id, "--note", "as the manual says", "--yes", "--json"}, flags...)...)
		// The exit code is 1 if held has left the message alone.
		if !strings.Contains(out, `"left_alone":1`) {
			require.NoError(s, err, "held %s: %s", action, out)
			require.Contains(s, out, `"changed":1`)
			return
		}
		require.True(s, time.Now().Before(deadline), "held %s keeps leaving message %s alone: %s", action, id, out)
	}
}

// awaitEffectsAndGivenUp waits until nothing is held, and checks the effects, in order, and the payloads given up on
// purpose.
func (s *shop) awaitEffectsAndGivenUp(effects, givenUp string) {
	s.Helper()
	testdb.Await(s, s.db, 0, "SELECT COUNT(*) FROM held_messages")
	column := func(query string) string {
		return strings.Join(testdb.Must(sqldb.Column[string](s.db.QueryContext(s.Context(), query)))(s), ", ")
	}
	require.Equal(s, effects, column("SELECT effect FROM effects ORDER BY turn"))
	require.Equal(s, givenUp, column("SELECT payload FROM skipped_messages s JOIN actions a ON a.id = s.action"+
		" WHERE a.person = 'ann' ORDER BY s.id"))
}
