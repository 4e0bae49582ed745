package main

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// mainVariable makes the test binary run as the program.
const mainVariable = "ORDERS_MAIN"

// reportRow captures the two counts of a row: without and with the middlewares.
var reportRow = regexp.MustCompile(`(?m)\) +(\d+) +(\d+)$`)

// setUpWarning matches the log lines in which the library reports a mistake in a program.
var setUpWarning = regexp.MustCompile(`.*(Check the set-up|swallowed).*`)

func TestOneBinaryGivesTheSameResultOnBothBrokers(t *testing.T) {
	t.Parallel()
	for _, server := range []struct{ name, prefix, variable string }{
		{"rabbitmq", "", "TEST_AMQP4_URL"},
		{"kafka", "kafka://", "TEST_KAFKA_BROKERS"},
	} {
		t.Run(server.name, func(t *testing.T) {
			t.Parallel()
			url := server.prefix + testdb.Server(t, server.variable)
			program := exec.CommandContext(t.Context(), testdb.Must(os.Executable())(t), "-v")
			program.Env = append(os.Environ(), mainVariable+"=1", "BROKER_URL="+url)
			out, err := program.CombinedOutput()
			t.Logf("\n%s", out)
			for _, warning := range setUpWarning.FindAllString(string(out), -1) {
				// On a busy machine, all connections can be waiting for SQLite's one writer.
				if !strings.Contains(warning, "the connection pool is exhausted") {
					t.Errorf("the program warns: %s", warning)
				}
			}
			rows := reportRow.FindAllStringSubmatch(string(out), -1)
			if err != nil || len(rows) != 4 {
				t.Fatalf("got %d rows and error %v, want a report with 4 rows", len(rows), err)
			}
			for i, row := range rows {
				// Plain Watermill suffers every kind of damage except the last, lost updates.
				if row[2] != "0" || (row[1] == "0") != (i == len(rows)-1) {
					t.Errorf("row %d: %s without the middlewares, %s with them", i+1, row[1], row[2])
				}
			}
		})
	}
}
