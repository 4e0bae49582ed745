package testdb

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/ports"
)

// ThroughPgBouncer returns a PostgreSQL database as it is reached through a PgBouncer in transaction mode, which ends
// with the test. Its DSN is a URL with a query, to which a driver's settings for poolers can be appended.
// Settings are further lines of pgbouncer.ini.
func (database *Database) ThroughPgBouncer(t testing.TB, settings ...string) *Database {
	t.Helper()
	need.Selected(t, "pgbouncer")
	program, err := exec.LookPath("pgbouncer")
	if err != nil {
		program, err = exec.LookPath("/usr/sbin/pgbouncer")
	}
	if err != nil {
		need.Missing(t, "pgbouncer", errors.New("pgbouncer is not installed: apt-get install pgbouncer"))
	}
	server := Must(pgx.ParseConfig(database.DSN))(t)
	upstream := fmt.Sprintf("host=%s port=%d dbname=%s user=%s connect_query='SET search_path = %s'",
		server.Host, server.Port, server.Database, server.User, database.Name)
	if server.Password != "" {
		upstream += " password='" + strings.ReplaceAll(server.Password, "'", "''") + "'"
	}
	address := Must(startPgBouncer(t, program, upstream, settings))(t)
	dsn := url.URL{Scheme: "postgres", User: url.User(server.User), Host: address, Path: "test", RawQuery: "sslmode=disable"}
	return &Database{Driver: database.Driver, Name: database.Name, DSN: dsn.String()}
}

func startPgBouncer(t testing.TB, program, upstream string, settings []string) (address string, err error) {
	t.Helper()
	address = ports.Reserve(t)
	_, port, _ := net.SplitHostPort(address)
	config := "[databases]\ntest = " + upstream + "\n[pgbouncer]\npool_mode = transaction\nauth_type = any\n" +
		"ignore_startup_parameters = extra_float_digits\nlisten_addr = 127.0.0.1\nlisten_port = " + port + "\nunix_socket_dir =\n"
	if os.Getuid() == 0 { // It refuses to run as root.
		config += "user = nobody\n"
	}
	config += strings.Join(settings, "\n") + "\n"
	path := filepath.Join(t.TempDir(), "pgbouncer.ini")
	NoError(t, os.WriteFile(path, []byte(config), 0o600))

	cmd := exec.Command(program, path) //nolint:gosec,noctx // It must outlive the test's context, for the pools' cleanup.
	log := Must(cmd.StderrPipe())(t)
	NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	var said strings.Builder
	for lines := bufio.NewScanner(log); lines.Scan(); {
		if strings.Contains(lines.Text(), "process up") {
			go io.Copy(io.Discard, log) //nolint:errcheck // Wait closes the pipe.
			return address, nil
		}
		said.WriteString("\n" + lines.Text())
	}
	return "", fmt.Errorf("testdb: PgBouncer does not start:%s", &said)
}
