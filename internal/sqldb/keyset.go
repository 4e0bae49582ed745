package sqldb

// FromEpoch is the inverse of [Dialect.Epoch]: the time that lies an expression's number of microseconds after 1970.
// The number may be negative.
func (d Dialect) FromEpoch(micros string) string {
	switch d {
	case PostgreSQL:
		return "to_timestamp(CAST(" + micros + " AS bigint) / 1000000.0)"
	case MySQL:
		return "(CAST('1970-01-01' AS datetime(6)) + INTERVAL (" + micros + ") MICROSECOND)"
	default:
		return "strftime('%Y-%m-%d %H:%M:%f', (" + micros + ") / 1000000.0, 'unixepoch')"
	}
}

// IndexHint follows a table's name or alias and makes MySQL use one of this module's indexes. Without it, MySQL may
// choose another index with the same first column and sort all matching rows to return the first few.
func (d Dialect) IndexHint(index string) string {
	if d != MySQL {
		return ""
	}
	return " FORCE INDEX ({index:" + index + "})"
}
