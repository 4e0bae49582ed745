package pgxstore

import (
	"database/sql/driver"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5/pgtype"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/joindb"
)

func init() { joindb.ScanLikePgx = scanValue }

// typeMaps has maps of pgx's default types. A connection's own map cannot serve, because it is not safe for concurrent use,
// and the connection may have another user by now.
var typeMaps = sync.Pool{New: func() any { return pgtype.NewMap() }}

// scanValue is [joindb.ScanLikePgx]. It turns the value back into PostgreSQL's text, and scans that.
func scanValue(typeName string, value driver.Value, dest any) error {
	types := typeMaps.Get().(*pgtype.Map) //nolint:forcetypeassert // The pool has nothing else.
	defer typeMaps.Put(types)
	var oid uint32 // For an unknown type, such as an array of enums, pgx goes by the type of dest.
	if known, ok := types.TypeForName(strings.ToLower(typeName)); ok {
		oid = known.OID
	}
	text, err := types.Encode(oid, pgtype.TextFormatCode, value, []byte{}) // With a nil buffer, "" would become NULL.
	if err != nil {
		return err
	}
	return types.Scan(oid, pgtype.TextFormatCode, text, dest)
}
