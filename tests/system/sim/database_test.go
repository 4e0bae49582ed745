package sim_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

func init() {
	// SQLite calls this on the goroutine that runs the statement, so it sees virtual time. "Deterministic" makes it
	// constant within a statement, as 'now' is.
	sqlite.MustRegisterDeterministicScalarFunction("virtual_now", 0,
		func(*sqlite.FunctionContext, []driver.Value) (driver.Value, error) {
			const julianDayOfUnixEpoch, millisPerDay = 2440587.5, 86_400_000
			return julianDayOfUnixEpoch + float64(time.Now().UnixMilli())/millisPerDay, nil
		})
}

const applicationSchema = `
	CREATE TABLE effects (call INTEGER NOT NULL);
	CREATE TABLE ever_held (uuid TEXT NOT NULL, unix_millis INTEGER NOT NULL);
	CREATE TRIGGER record_hold AFTER INSERT ON held_messages BEGIN
		INSERT INTO ever_held VALUES (new.uuid, CAST(unixepoch(virtual_now(), 'subsec') * 1000 AS INTEGER));
	END`

const insertEffect = "INSERT INTO effects (call) VALUES (?)"

// maxPrepared bounds the statement cache: backoff delays are literals in the SQL text.
const maxPrepared = 2000

// database is one connection to an in-memory SQLite database that runs on virtual time. All schedules of a test reuse
// it, because creating tables and parsing statements costs more than a schedule does.
type database struct {
	mu       sync.Mutex // never held while virtual time passes
	conn     driver.Conn
	prepared map[string]preparedStatement
	tables   []string // those that start out empty
}

type preparedStatement interface {
	driver.StmtExecContext
	driver.StmtQueryContext
	io.Closer
}

func newDatabase(t *testing.T) *database {
	t.Helper()
	dsn := "file:" + rand.Text() + "?mode=memory&cache=shared"
	pool, err := sql.Open("sqlite", dsn)
	require.NoError(t, err)
	_, err = deduplicator.Open(t.Context(), pool)
	require.NoError(t, err)
	_, err = pool.ExecContext(t.Context(), applicationSchema)
	require.NoError(t, err)

	conn, err := pool.Driver().Open(dsn)
	require.NoError(t, err)
	require.NoError(t, pool.Close())
	db := &database{conn: conn, prepared: map[string]preparedStatement{}}
	t.Cleanup(func() { require.NoError(t, errors.Join(db.closePrepared(), conn.Close())) })

	for _, table := range column[string](db, "SELECT name FROM sqlite_schema WHERE type = 'table'") {
		if len(column[int64](db, "SELECT 1 FROM "+table)) == 0 {
			db.tables = append(db.tables, table)
		}
	}
	return db
}

// reset deletes what the previous schedule left.
func (db *database) reset(t *testing.T) {
	t.Helper()
	for _, table := range db.tables {
		_, err := db.exec("DELETE FROM "+table, nil)
		require.NoError(t, err)
	}
}

func (db *database) closePrepared() (err error) {
	for _, statement := range db.prepared {
		err = errors.Join(err, statement.Close())
	}
	clear(db.prepared)
	return err
}

func (db *database) prepare(query string) (preparedStatement, error) {
	if statement := db.prepared[query]; statement != nil {
		return statement, nil
	}
	if len(db.prepared) == maxPrepared {
		if err := db.closePrepared(); err != nil {
			return nil, err
		}
	}
	statement, err := db.conn.Prepare(strings.ReplaceAll(query, "'now'", "virtual_now()"))
	if err != nil {
		return nil, err
	}
	db.prepared[query] = statement.(preparedStatement)
	return db.prepared[query], nil
}

func (db *database) exec(query string, args []driver.NamedValue) (driver.Result, error) {
	db.mu.Lock()
	defer db.mu.Unlock()
	statement, err := db.prepare(query)
	if err != nil {
		return nil, err
	}
	return statement.ExecContext(context.Background(), args)
}

func (db *database) mustExec(query string) {
	if _, err := db.exec(query, nil); err != nil {
		panic(fmt.Errorf("%s: %w", query, err))
	}
}

// query reads the whole result, so that the connection is free when it returns.
func (db *database) query(query string, args []driver.NamedValue) (*bufferedRows, error) {
	db.mu.Lock()
	defer db.mu.Unlock()
	statement, err := db.prepare(query)
	if err != nil {
		return nil, err
	}
	rows, err := statement.QueryContext(context.Background(), args)
	if err != nil {
		return nil, err
	}
	result := &bufferedRows{columns: rows.Columns()}
	for {
		row := make([]driver.Value, len(result.columns))
		err := rows.Next(row)
		if errors.Is(err, io.EOF) {
			return result, rows.Close()
		}
		if err != nil {
			return nil, errors.Join(err, rows.Close())
		}
		result.rows = append(result.rows, row)
	}
}

// column returns the first column of one of the simulator's own queries. No transaction may be open.
func column[T string | int64](db *database, query string) []T {
	result, err := db.query(query, nil)
	if err != nil {
		panic(fmt.Errorf("%s: %w", query, err))
	}
	values := make([]T, len(result.rows))
	for i, row := range result.rows {
		values[i] = row[0].(T)
	}
	return values
}

type bufferedRows struct {
	columns []string
	rows    [][]driver.Value
}

func (r *bufferedRows) Columns() []string { return r.columns }
func (r *bufferedRows) Close() error      { return nil }

func (r *bufferedRows) Next(dest []driver.Value) error {
	if len(r.rows) == 0 {
		return io.EOF
	}
	copy(dest, r.rows[0])
	r.rows = r.rows[1:]
	return nil
}
