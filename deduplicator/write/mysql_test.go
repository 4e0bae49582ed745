package write_test

import (
	"database/sql"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// After a failover, the pool's idle connections can lead to a read-only server. With rejectReadOnly the driver reports
// them as bad, and the pool then repeats the statement on another connection.
func TestWriteOnAPoolSkipsConnectionsThatTheDriverRejects(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	config := testdb.Must(mysql.ParseDSN(database.DSN))(t)
	config.RejectReadOnly = true
	database.DSN = config.FormatDSN()
	f := newFixture(t, database)

	var demoted []*sql.Conn
	for range 3 {
		conn := testdb.Must(f.db.Conn(t.Context()))(t)
		testdb.Must(conn.ExecContext(t.Context(), "SET SESSION TRANSACTION READ ONLY"))(t)
		demoted = append(demoted, conn)
	}
	for _, conn := range demoted {
		require.NoError(t, conn.Close())
	}
	require.Equal(t, len(demoted), f.db.Stats().Idle, "idle connections")

	f.insert(true, orderAt("7", 1))
	f.rows("1 7   1")
}
