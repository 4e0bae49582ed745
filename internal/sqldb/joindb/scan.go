package joindb

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
)

// A driver can scan into types that database/sql does not know, as pgx does for arrays and JSON. A buffer cannot offer that,
// because the driver's rows are closed by then.
var _ driver.RowsColumnScanner = (*stream)(nil)

func (s *stream) NextRow() error {
	if s.row == nil {
		s.row = make([]driver.Value, len(s.names))
	}
	return s.Next(s.row)
}

// ScanColumn asks the pool's driver only for a type that database/sql cannot convert, because that scans the whole row
// again.
func (s *stream) ScanColumn(scanCtx driver.ScanContext, index int, dest any) error {
	err := sql.ConvertAssign(scanCtx, dest, s.row[index])
	if err == nil || !strings.HasPrefix(err.Error(), "unsupported Scan") {
		return err
	}
	column := s.pointers[index]
	defer func() { s.pointers[index] = column }()
	s.pointers[index] = dest
	err = s.rows.Scan(s.pointers...)
	return cmp.Or(errors.Unwrap(err), err) // Unwrap it, or the error would name the column twice.
}
