package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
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

const secondRun = `e1 placed: duplicate
e1 placed: duplicate
e3 shipped: duplicate
e2 paid: duplicate
order 7 is shipped
`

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
			for _, want := range []string{firstRun, secondRun} {
				if got, err := runProgram(t.Context(), folder, environment); err != nil || got != want {
					t.Fatalf("the program ends with %v and prints\n%s\nwant\n%s", err, got, want)
				}
			}
		})
	}
}

func runProgram(ctx context.Context, folder string, environment []string) (output string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	binary, err := os.Executable()
	program := exec.CommandContext(ctx, binary)
	program.Dir, program.Env = folder, environment
	printed, runErr := program.CombinedOutput()
	return string(printed), cmp.Or(err, runErr)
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
