package sqldb_test

import (
	"context"
	"database/sql"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestConflictBetweenPrimariesIsTransient(t *testing.T) {
	t.Parallel()
	for err, want := range map[*mysql.MySQLError]bool{
		{Number: 1180, Message: "Got error 149 - 'Lock deadlock; Retry transaction' during COMMIT"}: true,
		{Number: 1180, Message: "Got error 28 - 'No space left on device' during COMMIT"}:           false,
		{Number: 1402}: true,
		{Number: 3101}: true,
		{Number: 3100}: false, // The transaction is too large, or the member has left its group.
	} {
		if got := sqldb.Transient(fmt.Errorf("commit: %w", err)); got != want {
			t.Errorf("%v: transient is %v, want %v", err, got, want)
		}
	}
}

func TestMissingPartitionIsToldFromAViolatedCheck(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.PGX)
	testdb.Exec(t, db, `CREATE TABLE history (month int, amount int CHECK (amount > 0)) PARTITION BY RANGE (month);
		CREATE TABLE january PARTITION OF history FOR VALUES FROM (1) TO (2)`)
	for statement, want := range map[string]bool{
		"INSERT INTO history VALUES (2, 1)":  true,
		"INSERT INTO history VALUES (1, -1)": false,
		"INSERT INTO january VALUES (2, 1)":  false,
	} {
		_, err := db.ExecContext(t.Context(), statement)
		var refusal *pgconn.PgError
		require.ErrorAs(t, err, &refusal)
		require.Equal(t, want, sqldb.MissingPartition(fmt.Errorf("save: %w", err)), statement)

		translated, withoutRoutine := *refusal, *refusal
		translated.Message, withoutRoutine.Routine = "in einer anderen Sprache", ""
		require.Equal(t, want, sqldb.MissingPartition(&translated), statement)
		require.Equal(t, want, sqldb.MissingPartition(&withoutRoutine), statement)
	}
}

// TEST_MATRIX=mysql runs this on MySQL itself, whose error number differs from MariaDB's.
func TestNoWaitOnALockedRowIsALockTimeout(t *testing.T) {
	t.Parallel()
	require.True(t, sqldb.Locked(&mysql.MySQLError{Number: 3572}))
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		testdb.Exec(t, db, "CREATE TABLE stock (id int PRIMARY KEY)")
		testdb.Exec(t, db, "INSERT INTO stock VALUES (1)")
		require.NoError(t, sqldb.InTx(t.Context(), db, nil, func(tx *sql.Tx) error {
			testdb.Must(tx.ExecContext(t.Context(), "DELETE FROM stock"))(t)
			err := db.QueryRowContext(t.Context(), "SELECT id FROM stock WHERE id = 1 FOR UPDATE NOWAIT").Scan(new(int))
			require.True(t, sqldb.Locked(err), err)
			return nil
		}))
	})
}

func TestRetryThatMeetsADeadlineNamesTheErrorThatItWasRetrying(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		locked := &pgconn.PgError{Code: "55P03", Message: "canceling statement due to lock timeout"}
		err := sqldb.Retry(ctx, time.Minute, func() error { return locked })
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, locked.Message)
		require.False(t, sqldb.Transient(err), "callers must not retry after the deadline")

		require.Equal(t, context.DeadlineExceeded, sqldb.Retry(ctx, time.Minute, ctx.Err), "nothing was retried")
	})
}
