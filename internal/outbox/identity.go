package outbox

import (
	"encoding/json"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// rowID identifies a stored output. Its number alone does not: a failover or a restore gives the numbers of lost rows
// out again, and SQLite those of a rollback. UUIDs need not be unique, and middlewares can replace them.
type rowID struct {
	number int64
	stamp  int64 // The column stored_at, in microseconds since 1970.
}

func (h header) id() rowID   { return rowID{h.number, h.stamp} }
func (out Output) id() rowID { return rowID{out.Number, out.stamp} }

func idsOf(outputs []Output) []rowID {
	ids := make([]rowID, len(outputs))
	for i, out := range outputs {
		ids[i] = out.id()
	}
	return ids
}

// stampOf returns the expression for the stamp of the row with that alias.
func stampOf(dialect sqldb.Dialect, alias string) string {
	return microsOf(dialect, alias+".stored_at")
}

// microsOf is [sqldb.Dialect.Epoch] without rounding.
func microsOf(dialect sqldb.Dialect, column string) string {
	if dialect == sqldb.SQLite { // Its date functions round to milliseconds.
		return "(strftime('%s', substr(" + column + ", 1, 19)) * 1000000 + " +
			"CAST(substr(substr(" + column + ", 21) || '000000', 1, 6) AS INTEGER))"
	}
	return dialect.Epoch(column)
}

// stampParameter returns the placeholder for a [stampValue].
func stampParameter(dialect sqldb.Dialect) string {
	if dialect == sqldb.PostgreSQL {
		return "CAST(CAST(? AS text) || '+00' AS timestamptz)"
	}
	return "?"
}

func stampValue(stamp int64) string {
	return time.UnixMicro(stamp).UTC().Format("2006-01-02 15:04:05.000000")
}

// stamper chooses the stamps of outputs that this process may publish directly, because MySQL cannot return a stamp
// that it has chosen itself. It is safe for concurrent use.
type stamper struct {
	mu   sync.Mutex
	last int64
}

// next returns now, or a little more if that could repeat a recent stamp.
func (s *stamper) next(now time.Time) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	stamp := now.UnixMicro()
	if behind := s.last - stamp; behind >= 0 && behind < time.Second.Microseconds() {
		stamp = s.last + 1
	}
	s.last = stamp
	return stamp
}

// changeRows returns the statement that sets columns of the rows given by [idArguments], or deletes them if set is empty.
func changeRows(dialect sqldb.Dialect, set string) string {
	stamp := stampOf(dialect, "o")
	if dialect == sqldb.MySQL { // Without the hints it scans a small table, and waits for each locked row.
		join := "JSON_TABLE(?, '$[*]' COLUMNS (n bigint PATH '$[0]', s bigint PATH '$[1]')) AS r" +
			" STRAIGHT_JOIN {output_messages} o FORCE INDEX (PRIMARY) ON o.number = r.n"
		if set == "" {
			return "DELETE o FROM " + join + " WHERE " + stamp + " = r.s"
		}
		return "UPDATE " + join + " SET " + set + " WHERE " + stamp + " = r.s"
	}
	pairs := "SELECT value ->> 0, value ->> 1 FROM json_each(?)"
	if dialect == sqldb.PostgreSQL {
		pairs = "SELECT * FROM unnest(CAST(? AS bigint[]), CAST(? AS bigint[]))"
	}
	// IS TRUE makes the pairs a hashed filter. As a join, they could be compared with each row in a nested loop.
	where := " WHERE " + dialect.Among("o.number") + " AND ((o.number, " + stamp + ") IN (" + pairs + ")) IS TRUE"
	if set == "" {
		return "DELETE FROM {output_messages} AS o" + where
	}
	return "UPDATE {output_messages} AS o SET " + set + where
}

func idArguments(dialect sqldb.Dialect, ids []rowID) []any {
	numbers, stamps, pairs := make([]int64, len(ids)), make([]int64, len(ids)), make([][2]int64, len(ids))
	for i, id := range ids {
		numbers[i], stamps[i], pairs[i] = id.number, id.stamp, [2]int64{id.number, id.stamp}
	}
	among := dialect.Numbers(numbers)
	if dialect == sqldb.PostgreSQL {
		return []any{among, among, dialect.Numbers(stamps)}
	}
	encoded, _ := json.Marshal(pairs) // Numbers can always be encoded.
	if dialect == sqldb.MySQL {
		return []any{string(encoded)}
	}
	return []any{among, string(encoded)}
}

// changeRow returns the statement that sets columns of one row. Its last parameters are the number and the stamp.
func changeRow(dialect sqldb.Dialect, set string) string {
	return "UPDATE {output_messages} AS o SET " + set + " WHERE o.number = ? AND " + stampOf(dialect, "o") + " = ?"
}
