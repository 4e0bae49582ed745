package joindb

import (
	"database/sql/driver"
	"io/fs"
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

// nilFailure is a scanner whose error is a nil pointer.
type nilFailure struct{}

func (nilFailure) Scan(any) error { return (*fs.PathError)(nil) }

// Package database/sql holds a lock during ScanColumn. After a panic it keeps the lock, and the handler hangs.
func TestScannersErrorThatIsANilPointerIsReturned(t *testing.T) {
	t.Parallel()
	row := []driver.Value{"word"}
	for _, rows := range []driver.RowsColumnScanner{&stream{row: row}, &buffer{row: row, isPgx: true}} {
		require.NotPanics(t, func() {
			require.IsType(t, (*fs.PathError)(nil), rows.ScanColumn(driver.ScanContext{}, 0, nilFailure{}))
		})
	}
}
