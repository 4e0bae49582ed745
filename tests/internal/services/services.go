// Package services starts the real servers that the tests run against.
//
// [Manager.Up] uses the server that a TEST_* variable names, and never stops or reconfigures it. Without the variable
// it starts an instance of its own, from programs in PATH or from conda-forge. It never looks for other servers, and
// writes only to the state folder and the cache folder.
//
// Own instances need Linux, listen on 127.0.0.1 and outlive the process that started them. Fault tests get a private
// one from [NewInstance].
package services

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
)

const (
	// StateVariable moves the folder with the servers' data, which is .services beside go.work by default.
	StateVariable = "TEST_SERVICES_DIR"

	// CacheVariable moves the folder with the downloads, which is watermill-idempotent in the user's cache folder by
	// default (for root, in /var/cache).
	CacheVariable = "TEST_SERVICES_CACHE"

	// DownloadVariable lets [NewInstance] download a missing server. A plain go test downloads nothing.
	DownloadVariable = "TEST_SERVICES_DOWNLOAD"
)

// Name is the name of a server. It may end in a version, as in "postgres@14".
type Name string

// The servers. AMQP is RabbitMQ 3 and AMQP4 is RabbitMQ 4.
const (
	Postgres Name = "postgres"
	MariaDB  Name = "mariadb"
	AMQP     Name = "amqp"
	Kafka    Name = "kafka"
	AMQP4    Name = "amqp4"
	MySQL    Name = "mysql"
	Redis    Name = "redis"
	Chromium Name = "chromium"

	// Moto stands in for Amazon SQS and SNS.
	Moto Name = "moto"

	// Prometheus asks what listens on the address in its second variable for metrics.
	Prometheus Name = "prometheus"
)

// MySQLDialect returns the server on which the tests run the MySQL dialect: MariaDB, or MySQL with TEST_MATRIX=mysql.
func MySQLDialect() Name {
	if os.Getenv("TEST_MATRIX") == string(MySQL) {
		return MySQL
	}
	return MariaDB
}

// Default returns the servers that are meant when none is named.
func Default() []Name { return []Name{Postgres, MariaDB, AMQP, Kafka, Redis} }

// All returns every known server, the default ones first.
func All() []Name {
	names := make([]Name, len(definitions))
	for i, def := range definitions {
		names[i] = def.name
	}
	return names
}

// Parse turns command line arguments into names. No argument means [Default];
// a name given twice counts once.
func Parse(args []string) ([]Name, error) {
	if len(args) == 0 {
		return Default(), nil
	}
	var names []Name
	for _, arg := range args {
		if _, err := define(Name(arg)); err != nil {
			return nil, err
		}
		if !slices.Contains(names, Name(arg)) {
			names = append(names, Name(arg))
		}
	}
	return names, nil
}

// Variable is one environment variable that leads a test to a server.
type Variable struct{ Name, Value string }

// Export formats v as a POSIX shell statement.
func (v Variable) Export() string {
	return "export " + v.Name + "='" + strings.ReplaceAll(v.Value, "'", `'\''`) + "'"
}

// Value returns the address in a server's environment variable. It starts nothing: without the variable, the test
// ends as [need.Missing] describes.
func Value(t testing.TB, name Name) string {
	t.Helper()
	def, err := define(name)
	if err != nil {
		t.Fatal(err)
	}
	return need.Variable(t, def.variable)
}

// NewInstance starts a throw-away server on ports and data of its own, which
// the end of the test stops and deletes. A test that failed logs the end of the
// server's log. The server is always an own instance, of the same version as the shared one if that was chosen.
// Others are those that a [Standby], say, belongs to. If it cannot start, the test ends as [need.Missing] describes.
func NewInstance(t testing.TB, name Name, others ...*Instance) *Instance {
	t.Helper()
	// The test's own context is cancelled before cleanup and says nothing about
	// how long an installation may take.
	ctx, cancel := context.WithTimeout(context.Background(), upLimit)
	defer cancel()
	in := newInstance(ctx, t, name)
	in.others = others
	if err := in.Start(ctx); err != nil {
		need.Missing(t, string(name), err)
	}
	return in
}

// NeedTool ends the test, as [need.Missing] describes, unless [Instance.Tool] can run the program. The Prometheus of
// conda-forge has no promtool, for example.
func (in *Instance) NeedTool(t testing.TB, program string) {
	t.Helper()
	if in.at.find(program) == "" {
		need.Missing(t, program, fmt.Errorf("%s and %s are not both in PATH", program, in.def.software.programs[0]))
	}
}

// ClientPath returns a PATH with a server's client programs, such as pg_dump, which must not be older than the server. It
// looks where [Manager.Up] finds the server itself, and downloads nothing. If a program is missing, the test ends as
// [need.Missing] describes.
func ClientPath(t testing.TB, name Name, programs ...string) string {
	t.Helper()
	m, err := Open("")
	if err != nil {
		t.Fatal(err)
	}
	def, err := define(name.withChosenVersion())
	if err != nil {
		t.Fatal(err)
	}
	m.cache.download = false
	at, err := def.software.obtain(t.Context(), m.cache)
	if err != nil || at.root != "" {
		at = location{} // The server runs elsewhere, or in a chroot, so the clients must be installed on this machine.
	}
	for _, program := range programs {
		if at.find(program) == "" {
			need.Missing(t, program, fmt.Errorf("%s is not in PATH: install the client programs of %s", program, name))
		}
	}
	return at.searchPath()
}

func newInstance(ctx context.Context, t testing.TB, name Name) *Instance {
	t.Helper()
	need.Selected(t, string(name.Server()))
	m, err := Open("")
	if err != nil {
		t.Fatalf("%v", err)
	}
	def, err := define(name.withChosenVersion())
	if err != nil {
		t.Fatal(err)
	}
	m.cache.download = os.Getenv(DownloadVariable) != ""
	in, err := m.throwAway(ctx, def)
	if err != nil {
		need.Missing(t, string(name), err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("%s at %s, end of its log:\n%s", name, in.Addr(), in.LogTail())
		}
		if err := in.destroy(); err != nil {
			t.Logf("%v", err)
		}
	})
	return in
}

// repositoryRoot walks up from the working folder to the one that holds go.work.
func repositoryRoot() (string, error) {
	start, err := os.Getwd()
	if err != nil {
		return "", fmt.Errorf("services: %w", err)
	}
	for dir := start; ; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.work")); err == nil {
			return dir, nil
		}
		if dir == filepath.Dir(dir) {
			return "", fmt.Errorf("services: no go.work in %s or above: run inside the repository", start)
		}
	}
}
