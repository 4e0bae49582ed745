package sqldb_test

import (
	"fmt"
	"testing"

	"github.com/go-sql-driver/mysql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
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
