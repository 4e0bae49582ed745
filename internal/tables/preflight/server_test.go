package preflight_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// unknownConnector hides which driver is behind it, as a tracing wrapper does.
type unknownConnector struct{ driver.Connector }

type unknownDriver struct{ driver.Driver }

func (c unknownConnector) Driver() driver.Driver { return unknownDriver{c.Connector.Driver()} }

func TestDriverWhoseErrorsHaveNoCodeIsReported(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		warnings := func(probeError error) string {
			hook := func(_ context.Context, e sqlhook.Event) error {
				if strings.Contains(e.Query, "harmless_error") {
					return probeError
				}
				return nil
			}
			db := sql.OpenDB(unknownConnector{sqlhook.Wrap(sqlhook.Borrow(database.Open(t)), hook)})
			db.SetMaxOpenConns(testdb.PoolSize)
			t.Cleanup(func() { require.NoError(t, db.Close()) })
			return strings.Join(open(t, db).Warnings(), "\n")
		}
		require.NotContains(t, warnings(nil), "error codes")
		require.Contains(t, warnings(errors.New("only a text")),
			"error codes cannot be read from errors of type *errors.errorString, which driver preflight_test.unknownDriver returns")
	})
}
