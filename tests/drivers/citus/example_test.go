package citus_test

import (
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestExampleAppliesEachDepositOnce(t *testing.T) {
	s := newTenant(t, testdb.PGX)
	testdb.Exec(t, s.db, "DROP SCHEMA "+s.Name) // The example creates it again.
	command := exec.CommandContext(t.Context(), "go", "run", "../../../examples/citus", s.Name, s.Name)
	command.Env = append(os.Environ(), "CITUS_DSN="+testdb.Server(t, testdb.CitusVariable))
	output, err := command.CombinedOutput()
	require.NoError(t, err, "%s", output)
	own, _ := s.workers(t)
	want := s.Name + " has a balance of 100 on worker " + own.host + ":" + own.port + "\n"
	require.Equal(t, want+want, string(output))
}
