package joindb

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"
)

// A driver can scan into types that database/sql does not know, as pgx does for arrays and JSON.
var _, _ driver.RowsColumnScanner = (*stream)(nil), (*buffer)(nil)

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
	if !isUnsupported(err) {
		return err
	}
	column := s.pointers[index]
	defer func() { s.pointers[index] = column }()
	s.pointers[index] = dest
	err = s.rows.Scan(s.pointers...)
	return cmp.Or(errors.Unwrap(err), err) // Unwrap it, or the error would name the column twice.
}

// isUnsupported reports whether database/sql has no conversion for the destination. The error may come from a user's
// Scan method, and may be a nil pointer. Package fmt reads its text without a panic, which would leave the rows locked.
func isUnsupported(err error) bool {
	return err != nil && strings.HasPrefix(fmt.Sprint(err), "unsupported Scan")
}

// ScanLikePgx stands in for pgx's driver, whose rows are closed by the time that a buffer is scanned. Package pgxstore sets
// it at its initialization, because this package must link no driver.
var ScanLikePgx = func(typeName string, value driver.Value, dest any) error {
	return mistakeError{problem: string(JoinDB) + ": to scan pgx's arrays, ranges or JSON in a transaction, add " +
		`import _ "github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore" to the program`}
}

func (b *buffer) NextRow() error {
	if b.row == nil {
		b.row = make([]driver.Value, len(b.names))
	}
	return b.Next(b.row)
}

func (b *buffer) ScanColumn(scanCtx driver.ScanContext, index int, dest any) error {
	err := sql.ConvertAssign(scanCtx, dest, b.row[index])
	if b.isPgx && isUnsupported(err) && isCompound(dest) {
		return ScanLikePgx(b.ColumnTypeDatabaseTypeName(index), b.row[index], dest)
	}
	return err
}

// isCompound reports whether pgx's driver would scan into dest with its own codecs. It leaves scanners, scalars, bytes and
// times to database/sql, so their errors stand.
func isCompound(dest any) bool {
	for target := reflect.TypeOf(dest); !target.Implements(reflect.TypeFor[sql.Scanner]()); target = target.Elem() {
		switch kind := target.Kind(); kind {
		case reflect.Pointer:
		case reflect.Slice:
			return target.Elem().Kind() != reflect.Uint8
		case reflect.Struct:
			return !target.ConvertibleTo(reflect.TypeFor[time.Time]())
		default:
			return kind == reflect.Array || kind == reflect.Map
		}
	}
	return false
}
