// Package citus_test has the tests that need a Citus coordinator with two workers. make test-citus runs them, and the
// suites of other packages on the same cluster. compose.yaml describes the variables.
package citus_test

import (
	"database/sql"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

const (
	workerVariable = "TEST_CITUS_WORKER_DSN"

	// These are shell commands. They get a worker's host and port, as the coordinator knows them, as $1 and $2.
	killVariable  = "TEST_CITUS_KILL"
	startVariable = "TEST_CITUS_START"
)

// tenant is a distributed schema. The tests share the cluster and break it, so none of them is parallel.
type tenant struct {
	*testdb.Database
	db *sql.DB
}

func newTenant(t *testing.T, driver testdb.Driver) tenant {
	t.Helper()
	if !testdb.OnCitus() {
		t.Skip("make test-citus runs this test")
	}
	database := testdb.Create(t, driver)
	return tenant{database, database.Open(t)}
}

// newPlainSchema returns a schema whose tables stay on the coordinator.
func newPlainSchema(t *testing.T) tenant {
	t.Helper()
	plain := newTenant(t, testdb.PGX)
	testdb.Exec(t, plain.db, "SELECT citus_schema_undistribute($1::text::regnamespace)", plain.Name)
	return plain
}

type worker struct{ host, port string }

// workers returns the worker that has the tenant's tables, and another one.
func (s tenant) workers(t *testing.T) (own, other worker) {
	t.Helper()
	const query = "SELECT nodename, nodeport::text FROM pg_dist_node WHERE groupid <> 0 AND $1 = (groupid IN" +
		" (SELECT groupid FROM pg_dist_placement JOIN pg_dist_shard USING (shardid)" +
		" WHERE logicalrelid = 'processed_messages'::regclass)) LIMIT 1"
	require.NoError(t, s.db.QueryRowContext(t.Context(), query, true).Scan(&own.host, &own.port))
	require.NoError(t, s.db.QueryRowContext(t.Context(), query, false).Scan(&other.host, &other.port))
	return own, other
}

func (s tenant) moveTo(t *testing.T, target worker, mode string) {
	t.Helper()
	const move = "SELECT citus_schema_move($1::text::regnamespace, $2, $3::text::int, $4::text::citus.shard_transfer_mode)"
	testdb.Exec(t, s.db, move, s.Name, target.host, target.port, mode)
	own, _ := s.workers(t)
	require.Equal(t, target, own)
}

// kill ends a worker's processes without a shutdown. It starts again with restart, or at the end of the test.
func (s tenant) kill(t *testing.T, w worker) (restart func()) {
	t.Helper()
	run := func(variable string) {
		command := exec.Command("sh", "-c", testdb.Server(t, variable), "sh", w.host, w.port)
		output, err := command.CombinedOutput()
		require.NoError(t, err, "%s: %s", variable, output)
	}
	isDown := true
	restart = func() {
		if !isDown {
			return
		}
		isDown = false
		run(startVariable)
		app.Await(t, "the worker", func() bool {
			var responds bool
			_ = s.db.QueryRow("SELECT citus_check_connection_to_node($1, $2::text::int)", w.host, w.port).Scan(&responds)
			return responds
		})
	}
	t.Cleanup(restart)
	run(killVariable)
	return restart
}
