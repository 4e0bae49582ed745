package sqldb_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestResultDoesNotWaitForTheNextUserOfItsConnection(t *testing.T) {
	t.Parallel()
	pool := testdb.Open(t, testdb.SQLite)
	pool.SetMaxOpenConns(1)
	testdb.Exec(t, pool, "CREATE TABLE effects (id integer)")
	db := sqldb.Database{DB: pool, Dialect: sqldb.SQLite}
	result := testdb.Must(db.ExecContext(t.Context(), "INSERT INTO effects VALUES (1), (2)"))(t)

	next := testdb.Must(pool.Conn(t.Context()))(t)
	defer func() { require.NoError(t, next.Close()) }()
	require.NoError(t, next.Raw(func(any) error { // It stands for a statement that hangs.
		counted := make(chan int64, 1)
		go func() {
			rows, _ := result.RowsAffected()
			counted <- rows
		}()
		select {
		case rows := <-counted:
			require.EqualValues(t, 2, rows)
		case <-time.After(10 * time.Second):
			t.Error("the result waits for its connection")
		}
		return nil
	}))
}
