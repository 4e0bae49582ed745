package joindb

import (
	"database/sql/driver"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
)

// Other tests import pgxstore. That package depends on this one, so it is initialized later.
var scanWithoutPgxstore = ScanLikePgx

func TestScanOfAnArrayWaitsForTheImportOfPgxstore(t *testing.T) {
	t.Parallel()
	err := scanWithoutPgxstore("_TEXT", "{a}", new([]string))
	require.ErrorIs(t, err, errs.ErrUnavailable)
	require.ErrorContains(t, err, `import _ "github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"`)
}

func TestOtherDriversGetNoCodecsOfPgx(t *testing.T) {
	t.Parallel()
	rows := &buffer{columns: columns{names: []string{"tags"}}, values: [][]driver.Value{{"{a}"}}}
	require.NoError(t, rows.NextRow())
	require.ErrorContains(t, rows.ScanColumn(driver.ScanContext{}, 0, new([]string)), "unsupported Scan")
}
