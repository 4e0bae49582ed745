package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"database/sql"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// topicVariable makes the test binary run the program, on a topic that no other test uses.
const topicVariable = "GETTING_STARTED_TOPIC"

func TestMain(m *testing.M) {
	if topic = os.Getenv(topicVariable); topic != "" {
		main()
		return
	}
	m.Run()
}

// The program prints what docs/start/getting-started.md says, and logs nothing.
func TestProgramPrintsTheSameOnEveryBroker(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/start/getting-started.md")
	if err != nil {
		t.Fatal(err)
	}
	_, firstRun, _ := strings.Cut(string(page), "```text\n")
	firstRun, _, _ = strings.Cut(firstRun, "```")

	for name, brokerURL := range map[string]func(*testing.T) string{
		"gochannel": func(*testing.T) string { return "" },
		"rabbitmq":  virtualHost,
		"kafka":     func(t *testing.T) string { return "kafka://" + need.Variable(t, "TEST_KAFKA_BROKERS") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			folder := t.TempDir()
			environment := append(os.Environ(), "BROKER_URL="+brokerURL(t), topicVariable+"=status-"+rand.Text())
			if got := runProgram(t, folder, environment); got != firstRun {
				t.Fatalf("the program prints\n%s\nwant\n%s", got, firstRun)
			}

			// The second run has only its last event to handle, which shows that it has passed the others.
			db := openDatabase(t, folder)
			testdb.Want(t, db, 1, "SELECT COUNT(*) FROM orders WHERE status = 'delivered'")
			testdb.Exec(t, db, "DELETE FROM processed_messages WHERE CAST(message_key AS text) = 'e4'")
			testdb.Exec(t, db, "DELETE FROM entity_versions")
			if got := runProgram(t, folder, environment); got != lastLine {
				t.Fatalf("the second run prints\n%s\nwant\n%s", got, lastLine)
			}
		})
	}
}

const lastLine = "e4: order 7 is delivered\n"

func openDatabase(t *testing.T, folder string) *sql.DB {
	db := testdb.Must(sql.Open("sqlite", filepath.Join(folder, "shop.db")+"?_pragma=busy_timeout(10000)"))(t)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

// runProgram presses Ctrl-C once the last event has committed, because GoChannel would interrupt its handler. It returns
// all that the program has printed and logged.
func runProgram(t *testing.T, folder string, environment []string) (output string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	program := exec.CommandContext(ctx, testdb.Must(os.Executable())(t))
	lines := bufio.NewScanner(testdb.Must(program.StdoutPipe())(t))
	program.Dir, program.Env, program.Stderr = folder, environment, program.Stdout
	testdb.NoError(t, program.Start())
	for lines.Scan() {
		if output += lines.Text() + "\n"; strings.HasSuffix(output, lastLine) {
			testdb.Await(t, openDatabase(t, folder), 4, "SELECT COUNT(*) FROM processed_messages")
			testdb.NoError(t, program.Process.Signal(os.Interrupt))
		}
	}
	if err := program.Wait(); err != nil {
		t.Fatalf("the program ends with %v after\n%s", err, output)
	}
	return output
}

// virtualHost returns the URL of a new virtual host on RabbitMQ, which is deleted with its queues after the test.
func virtualHost(t *testing.T) string {
	t.Helper()
	name := "test_" + rand.Text()
	address := need.Variable(t, "TEST_AMQP_MANAGEMENT_URL") + "/api/vhosts/" + name
	call := func(method string) {
		request, err := http.NewRequestWithContext(context.WithoutCancel(t.Context()), method, address, nil)
		if err != nil {
			t.Fatal(err)
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		if _ = response.Body.Close(); response.StatusCode >= http.StatusMultipleChoices {
			t.Fatalf("%s of a virtual host: %s", method, response.Status)
		}
	}
	call(http.MethodPut)
	t.Cleanup(func() { call(http.MethodDelete) })
	return strings.TrimSuffix(need.Variable(t, "TEST_AMQP_URL"), "/") + "/" + name
}
