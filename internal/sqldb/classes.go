package sqldb

import (
	"reflect"
	"strings"
)

// More of SQLite's result codes.
const (
	sqliteTooBig     = 18
	sqliteConstraint = 19
	sqliteMismatch   = 20
)

// DataError reports whether the database rejected a value: a data exception or a constraint violation, SQLSTATE
// classes 22 and 23. Such an error belongs to one message and is no sign of an outage.
func DataError(err error) bool {
	return Any(err, func(e error) bool {
		state, number, code := codes(e)
		switch number {
		case 0:
		case 1265, 1364, 1366, 3819: // Truncated, missing or incorrect value, and CHECK: MySQL files them elsewhere.
			return true
		default:
			state = mysqlState(e)
		}
		return strings.HasPrefix(state, "22") || strings.HasPrefix(state, "23") ||
			code == sqliteTooBig || code == sqliteConstraint || code == sqliteMismatch
	})
}

// mysqlState returns the SQLSTATE of an error of go-sql-driver/mysql, which has it in a field.
func mysqlState(err error) string {
	field := reflect.Indirect(reflect.ValueOf(err)).FieldByName("SQLState")
	if !field.IsValid() {
		return ""
	}
	state, _ := reflect.TypeAssert[[5]byte](field)
	return string(state[:])
}
