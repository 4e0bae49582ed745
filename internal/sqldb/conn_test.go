package sqldb_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestConnReadsTheSettingsThatPostgreSQLHasReportedToPgx(t *testing.T) {
	t.Parallel()
	conn := testdb.Must(sqldb.Reserve(t.Context(), testdb.Open(t, testdb.PGX)))(t)
	defer conn.Release()
	require.NoError(t, conn.Exec(t.Context(), "SET application_name = 'shop'"))
	require.Equal(t, "shop", conn.Reported("application_name"))
}
