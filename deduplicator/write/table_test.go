package write_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/write"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// fixture is a table with names that need their quotes, a key of two columns and another
// unique index.
type fixture struct {
	*testing.T
	dialect sqldb.Dialect
	db      *sql.DB
	orders  *write.Table
}

func each(t *testing.T, test func(f fixture)) {
	t.Parallel()
	testdb.On(t, []testdb.Driver{testdb.PGX, testdb.MySQL, testdb.MySQLFoundRowsParseTime, testdb.SQLite}, func(t *testing.T, database *testdb.Database) {
		test(newFixture(t, database))
	})
}

func newFixture(t *testing.T, database *testdb.Database) fixture {
	f := fixture{T: t, dialect: database.Driver.Dialect, db: database.Open(t), orders: write.NewTable("order", "shop", "id")}
	text := "text"
	if f.dialect == sqldb.MySQL {
		text = "varchar(100) COLLATE utf8mb4_bin"
	}
	f.exec("CREATE TABLE " + f.dialect.Quote("order") + " (shop int NOT NULL, id " + text + " NOT NULL, status " + text +
		", note " + text + ", version bigint, code int UNIQUE, PRIMARY KEY (shop, id))")
	return f
}

func (f fixture) exec(query string) { f.Helper(); testdb.Exec(f, f.db, query) }

// tx commits what do has done, again when the database undoes it because of others.
func (f fixture) tx(do func(tx *sql.Tx) error) error {
	return sqldb.Retry(f.Context(), time.Minute, func() error { return sqldb.InTx(f.Context(), f.db, nil, do) })
}

func (f fixture) insert(want bool, row write.Row) {
	f.Helper()
	isNew, err := f.orders.Insert(f.Context(), f.db, row)
	if isNew != want || err != nil {
		f.Errorf("insert %v: new %v, want %v; error %v", row, isNew, want, err)
	}
}

func (f fixture) upsert(row write.Row) {
	f.Helper()
	if err := f.orders.Upsert(f.Context(), f.db, row); err != nil {
		f.Error(err)
	}
}

func (f fixture) newer(want bool, row write.Row) {
	f.Helper()
	applied, err := f.orders.UpsertNewer(f.Context(), f.db, row, "version")
	if applied != want || err != nil {
		f.Errorf("upsert %v: applied %v, want %v; error %v", row, applied, want, err)
	}
}

func (f fixture) transition(want write.TransitionResult, tx write.Tx, from, to string) {
	f.Helper()
	result, err := f.orders.Transition(f.Context(), tx, write.Row{"id": "7", "shop": 1}, "status", from, to)
	if result != want || err != nil {
		f.Errorf("from %s to %s: %v, want %v; error %v", from, to, result, want, err)
	}
}

// rows checks what the table holds, in the order of the key.
func (f fixture) rows(want ...string) {
	f.Helper()
	found, err := f.db.QueryContext(f.Context(), "SELECT shop, id, status, note, version FROM "+f.dialect.Quote("order")+" ORDER BY shop, id")
	if err != nil {
		f.Fatal(err)
	}
	defer found.Close() //nolint:errcheck // Err tells
	var rows []string
	for found.Next() {
		var shop, version sql.NullInt64
		var id, status, note sql.NullString
		if err := found.Scan(&shop, &id, &status, &note, &version); err != nil {
			f.Fatal(err)
		}
		rows = append(rows, fmt.Sprintf("%d %s %s %s %d", shop.Int64, id.String, status.String, note.String, version.Int64))
	}
	if !slices.Equal(rows, want) || found.Err() != nil {
		f.Errorf("the table holds %q, want %q; error %v", rows, want, found.Err())
	}
}

func TestInsert(t *testing.T) {
	each(t, func(f fixture) {
		const evil = "x'); DROP TABLE \"order\"; -- ` ? $1 \\"
		f.insert(true, write.Row{"shop": 1, "id": "7", "status": "placed", "note": evil})
		f.insert(false, write.Row{"shop": 1, "id": "7", "status": "paid", "note": "second"})
		f.insert(true, write.Row{"shop": 2, "id": "7"}) // a part of the key is not the key
		f.insert(true, write.Row{"shop": 2, "id": evil})
		f.insert(false, write.Row{"shop": 2, "id": evil})
		f.rows("1 7 placed "+evil+" 0", "2 7   0", "2 "+evil+"   0")
		if f.dialect == sqldb.MySQL { // elsewhere the type text has no width: data that does not fit is never adjusted
			if _, err := f.orders.Insert(f.Context(), f.db, write.Row{"shop": 3, "id": strings.Repeat("k", 101)}); err == nil {
				f.Error("a key that does not fit was accepted")
			}
		}
	})
}

func TestUpsert(t *testing.T) {
	each(t, func(f fixture) {
		for range 2 {
			f.upsert(write.Row{"shop": 1, "id": "7", "status": "placed", "note": "gift"})
			f.rows("1 7 placed gift 0")
		}
		f.upsert(write.Row{"shop": 1, "id": "7", "status": "paid"})
		f.rows("1 7 paid gift 0") // a column that is not named keeps its value
		f.upsert(write.Row{"shop": 1, "id": "7", "note": nil})
		f.upsert(write.Row{"shop": 1, "id": "8"})
		f.upsert(write.Row{"shop": 1, "id": "8"})
		f.rows("1 7 paid  0", "1 8   0")
	})
}

func TestUpsertNewer(t *testing.T) {
	each(t, func(f fixture) {
		row := func(version int64) write.Row { // its columns sort on both sides of the version
			return write.Row{"shop": 1, "id": "7", "note": fmt.Sprint("n", version), "status": fmt.Sprint("s", version), "version": version}
		}
		f.newer(true, row(9))
		for _, version := range []int64{9, 8, 0, -1} {
			f.newer(false, row(version))
			f.rows("1 7 s9 n9 9")
		}
		f.newer(true, row(10)) // compared as numbers
		f.newer(true, row(1<<63-1))
		f.newer(false, row(10))
		f.rows("1 7 s9223372036854775807 n9223372036854775807 9223372036854775807")
		f.insert(true, write.Row{"shop": 1, "id": "8", "status": "unversioned"})
		f.newer(false, write.Row{"shop": 1, "id": "8", "version": 1})
	})
}

func TestTransition(t *testing.T) {
	each(t, func(f fixture) {
		f.transition(write.OtherState, f.db, "placed", "paid") // no row
		f.upsert(write.Row{"shop": 1, "id": "7", "status": "placed"})
		f.upsert(write.Row{"shop": 2, "id": "7", "status": "placed"})
		f.transition(write.Applied, f.db, "placed", "paid")
		f.transition(write.AlreadyThere, f.db, "placed", "paid")
		f.transition(write.Applied, f.db, "paid", "sent")
		f.transition(write.OtherState, f.db, "placed", "paid") // a late copy
		f.transition(write.AlreadyThere, f.db, "sent", "sent")
		f.transition(write.OtherState, f.db, "Sent", "returned")
		f.rows("1 7 sent  0", "2 7 placed  0")
		f.upsert(write.Row{"shop": 1, "id": "7", "status": nil})
		f.transition(write.OtherState, f.db, "placed", "paid")

		if f.dialect == sqldb.MySQL { // states that a column takes for one are one
			f.exec("ALTER TABLE `order` MODIFY status varchar(100) COLLATE utf8mb4_general_ci")
			f.upsert(write.Row{"shop": 1, "id": "7", "status": "PAID"})
			f.transition(write.AlreadyThere, f.db, "paid", "PAID")
		}
	})
}

// uncountedTx runs its statements, but cannot say how many rows they have affected.
type uncountedTx struct{ write.Tx }

func (u uncountedTx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	_, err := u.Tx.ExecContext(ctx, query, args...)
	return driver.ResultNoRows, err
}

func TestTransitionHasNoResultIfItsRowsCannotBeCounted(t *testing.T) {
	each(t, func(f fixture) {
		_, want := driver.ResultNoRows.RowsAffected()
		result, err := f.orders.Transition(f.Context(), uncountedTx{f.db}, write.Row{"shop": 1, "id": "7"}, "status", "placed", "paid")
		if result != 0 || err == nil || err.Error() != want.Error() {
			f.Errorf("result %v with error %v, want none with %v", result, err, want)
		}
	})
}

// A transaction that has read before others wrote still says what is.
func TestTransitionBehindASnapshot(t *testing.T) {
	each(t, func(f fixture) {
		if f.dialect == sqldb.SQLite {
			return // it refuses to write behind a snapshot
		}
		f.upsert(write.Row{"shop": 1, "id": "7", "status": "placed"})
		pay := sync.OnceFunc(func() { f.transition(write.Applied, f.db, "placed", "paid") })
		err := f.tx(func(tx *sql.Tx) error { // on MySQL, repeatable read; MariaDB 11 has it begin again
			var n int
			if err := tx.QueryRowContext(f.Context(), "SELECT COUNT(*) FROM "+f.dialect.Quote("order")).Scan(&n); err != nil {
				return err
			}
			pay()
			result, err := f.orders.Transition(f.Context(), tx, write.Row{"id": "7", "shop": 1}, "status", "placed", "paid")
			if err == nil && result != write.AlreadyThere {
				f.Errorf("the result is %v, want %v", result, write.AlreadyThere)
			}
			return err
		})
		if err != nil {
			f.Error(err)
		}
	})
}

// A row that is met by another unique index is not the row: MySQL would take it for the one,
// and report it as there or overwrite it.
func TestOtherUniqueIndex(t *testing.T) {
	each(t, func(f fixture) {
		f.insert(true, write.Row{"shop": 1, "id": "7", "status": "placed", "version": 1, "code": 5})
		row := write.Row{"shop": 1, "id": "8", "status": "paid", "version": 2, "code": 5}
		_, insert := f.orders.Insert(f.Context(), f.db, row)
		_, newer := f.orders.UpsertNewer(f.Context(), f.db, row, "version")
		for _, err := range []error{insert, newer, f.orders.Upsert(f.Context(), f.db, row)} {
			if err == nil || errors.Is(err, write.ErrOtherRow) != (f.dialect == sqldb.MySQL) {
				f.Errorf("error %v", err)
			}
		}
		f.rows("1 7 placed  1")
	})
}

// Copies in transactions of their own at once: one is the first.
func TestCopiesAtOnce(t *testing.T) {
	each(t, func(f fixture) {
		const copies = 20
		atOnce := func(do func(ctx context.Context, tx *sql.Tx, i int) (any, error)) map[any]int {
			var mu sync.Mutex
			results := make(map[any]int)
			var all sync.WaitGroup
			for i := range copies {
				all.Go(func() {
					var result any
					err := f.tx(func(tx *sql.Tx) (err error) {
						result, err = do(f.Context(), tx, i)
						return err
					})
					if err != nil {
						f.Errorf("copy %d: %v", i, err)
					}
					mu.Lock()
					defer mu.Unlock()
					results[result]++
				})
			}
			all.Wait()
			return results
		}
		if got := atOnce(func(ctx context.Context, tx *sql.Tx, i int) (any, error) {
			return f.orders.Insert(ctx, tx, write.Row{"shop": 1, "id": "7", "status": "placed", "version": i})
		}); got[true] != 1 || got[false] != copies-1 {
			f.Errorf("inserts: %v", got)
		}
		if got := atOnce(func(ctx context.Context, tx *sql.Tx, _ int) (any, error) {
			return f.orders.Transition(ctx, tx, write.Row{"shop": 1, "id": "7"}, "status", "placed", "paid")
		}); got[write.Applied] != 1 || got[write.AlreadyThere] != copies-1 {
			f.Errorf("transitions: %v", got)
		}
		atOnce(func(ctx context.Context, tx *sql.Tx, i int) (any, error) {
			version := i * 7 % copies // each once, in no order
			return f.orders.UpsertNewer(ctx, tx, write.Row{"shop": 0, "id": "8", "note": fmt.Sprint("v", version), "version": version}, "version")
		})
		var last string
		if err := f.db.QueryRowContext(f.Context(), "SELECT note FROM "+f.dialect.Quote("order")+" WHERE shop = 0").Scan(&last); err != nil || last != "v19" {
			f.Errorf("the last version is %s, want v19; error %v", last, err)
		}
	})
}

func TestNewTableRefuses(t *testing.T) {
	t.Parallel()
	for want, names := range map[string][]string{
		"orders; --":     {"orders; --", "id"},
		"no key columns": {"orders"},
		"twice":          {"orders", "id", "id"},
		`a\"b`:           {"orders", `a"b`},
	} {
		func() {
			defer func() {
				if text := fmt.Sprint(recover()); !strings.Contains(text, want) {
					t.Errorf("%q: the panic says %q, want %q", names, text, want)
				}
			}()
			write.NewTable(names[0], names[1:]...)
		}()
	}
}

// Arguments are checked before the database is asked: there is none here.
func TestWritesRefuse(t *testing.T) {
	t.Parallel()
	ctx, table := t.Context(), write.NewTable("shop.orders", "id")
	transition := func(key write.Row, column string, from, to any) error {
		_, err := table.Transition(ctx, nil, key, column, from, to)
		return err
	}
	newer := func(row write.Row, version string) error {
		_, err := table.UpsertNewer(ctx, nil, row, version)
		return err
	}
	key := write.Row{"id": 1}
	for want, err := range map[string]error{
		`key column "id" is missing`:              table.Upsert(ctx, nil, write.Row{"status": "paid"}),
		`key column "id" is NULL`:                 table.Upsert(ctx, nil, write.Row{"id": sql.NullString{}}),
		`status\" = 'x`:                           table.Upsert(ctx, nil, write.Row{"id": 1, `status" = 'x`: 1}),
		"must be an int or int64, not string":     newer(write.Row{"id": 1, "version": "10"}, "version"),
		"must be an int or int64, not <nil>":      newer(key, "version"),
		`version column "id" is a key column`:     newer(key, "id"),
		`"a b"`:                                   transition(key, "a b", 1, 2),
		`state column "id" is a key column`:       transition(key, "id", 1, 2),
		`a state of column "status" is NULL`:      transition(key, "status", nil, 2),
		"the key has 2 columns and the table's 1": transition(write.Row{"id": 1, "status": 1}, "status", 1, 2),
	} {
		if !errors.Is(err, write.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("error %v, want %q", err, want)
		}
	}
}

// Drivers send these as NULL, which no unique index finds again.
func TestNilBytesAreNeitherAKeyNorAState(t *testing.T) {
	each(t, func(f fixture) {
		for _, value := range []any{[]byte(nil), json.RawMessage(nil), new([]byte), sql.Null[[]byte]{Valid: true}, []string(nil)} {
			if _, err := f.orders.Insert(f.Context(), f.db, write.Row{"shop": 1, "id": value}); !errors.Is(err, write.ErrInvalid) {
				f.Errorf("key %#v: error %v, want %v", value, err, write.ErrInvalid)
			}
			_, err := f.orders.Transition(f.Context(), f.db, write.Row{"shop": 1, "id": "7"}, "status", "placed", value)
			if !errors.Is(err, write.ErrInvalid) {
				f.Errorf("state %#v: error %v, want %v", value, err, write.ErrInvalid)
			}
		}
		f.insert(true, write.Row{"shop": 1, "id": []byte{}, "note": []byte(nil)})
		f.insert(false, write.Row{"shop": 1, "id": []byte{}})
	})
}
