package sqldb_test

import (
	"fmt"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestRows(t *testing.T) {
	t.Parallel()
	rows := []sqldb.Row{{Key: "a", Bytes: []byte{0, 255}, Number: 1<<63 - 1}, {Key: `b"'<\ü€😀`}}
	for _, character := range "\t\"&'/<\\~\x7f\u2028" { // Each is the only one of its key that might need an escape.
		rows = append(rows, sqldb.Row{Key: "c" + string(character)})
	}
	for _, d := range testdb.Servers {
		t.Run(d.Name, func(t *testing.T) {
			t.Parallel()
			db := testdb.Open(t, d)
			found, err := db.QueryContext(t.Context(), d.Dialect.Rebind("SELECT k, b, n FROM "+d.Dialect.From()), d.Dialect.Rows(rows))
			if err != nil {
				t.Fatal(err)
			}
			defer found.Close() //nolint:errcheck // found.Err has it
			var got []sqldb.Row
			for found.Next() {
				var r sqldb.Row
				if err := found.Scan(&r.Key, &r.Bytes, &r.Number); err != nil {
					t.Fatal(err)
				}
				got = append(got, r)
			}
			if err := found.Err(); err != nil || fmt.Sprint(got) != fmt.Sprint(rows) {
				t.Errorf("got %v, %v, want %v", got, err, rows)
			}
		})
	}
}

func TestValues(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	testdb.Exec(t, db, "CREATE TABLE t (k varbinary(255), b varbinary(255), n int, c varbinary(255))")
	testdb.Exec(t, db, "INSERT INTO t VALUES "+sqldb.Values([]sqldb.Row{{Key: "b'\\"}, {Key: "a", Bytes: []byte{0, 255}}}, func(sqldb.Row) string { return "1 + 1" }, "ü"))
	var got string
	err := db.QueryRowContext(t.Context(), "SELECT GROUP_CONCAT(CONCAT_WS(' ', HEX(k), COALESCE(HEX(b), 'null'), n, HEX(c)) ORDER BY k) FROM t").Scan(&got)
	if want := "61 00FF 2 C3BC,62275C null 2 C3BC"; err != nil || got != want {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
}
