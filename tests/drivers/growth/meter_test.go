package growth_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"io"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

const (
	// A statement may read readsPerRow rows for each row that it returns or changes, up to the size of the library's
	// largest batch. What it reads beyond that is its waste.
	readsPerRow  = 5
	largestBatch = 2048
)

// cost is that of a statement's most wasteful execution.
type cost struct {
	waste int
	plan  string // MariaDB gives none.
}

// costs has an entry for each statement, by its normalized text.
type costs map[string]cost

// meter measures each statement of its pools. It reads only counters of their own sessions, which other users of the
// server cannot disturb. They do not include deleted rows, or index entries that a search passes over.
type meter struct {
	t     *testing.T
	store *filledStore

	isPipelined bool // On PostgreSQL, new pools are those of pgxstore.OpenDB.

	mu       sync.Mutex
	costs    costs
	sessions map[driver.Conn]*mariaDBSession
	queries  map[string]bool // SQLite's, as they were sent
}

func newMeter(t *testing.T, store *filledStore) *meter {
	return &meter{t: t, store: store, costs: costs{}, sessions: map[driver.Conn]*mariaDBSession{}, queries: map[string]bool{}}
}

// open returns a new pool whose statements are measured.
func (m *meter) open() (db *sql.DB) {
	switch m.store.Driver.Dialect {
	case sqldb.PostgreSQL:
		db = m.openPostgreSQL()
	case sqldb.MySQL:
		db = testdb.Hook(m.t, m.store.Open(m.t), m.onMariaDBStep)
	case sqldb.SQLite:
		db = testdb.Hook(m.t, m.store.Open(m.t), m.onSQLiteStep)
	}
	db.SetMaxOpenConns(testdb.PoolSize)
	db.SetMaxIdleConns(testdb.PoolSize)
	return db
}

// finish returns the costs. No statement may be running.
func (m *meter) finish() costs {
	for conn, session := range m.sessions {
		_ = m.settle(conn, session) // A connection is closed when its statement is cancelled.
	}
	for query := range m.queries {
		m.explainOnSQLite(query)
	}
	return m.costs
}

// reset forgets the statements so far, such as those of a constructor.
func (m *meter) reset() {
	for conn, session := range m.sessions {
		testdb.NoError(m.t, m.settle(conn, session))
	}
	clear(m.costs)
	clear(m.queries)
}

var (
	literal    = regexp.MustCompile(`x'[0-9a-f]*'|\d+`)
	repetition = regexp.MustCompile(`( OR o\.number BETWEEN 0 AND 0)+|,\(0,.*,0\)|(, \(\?, \?, .*\))+| /\* 0 \*/`)
)

// normalize removes what differs between the executions of one statement.
func (m *meter) normalize(query string) string {
	query = strings.NewReplacer(`"`, "", "`", "").Replace(query)
	query = strings.ReplaceAll(query, m.store.Name+".", "")
	return repetition.ReplaceAllString(literal.ReplaceAllString(query, "0"), "")
}

func (m *meter) record(query string, read, produced int, plan string) {
	query, waste := m.normalize(query), max(0, read-readsPerRow*min(produced, largestBatch))
	m.mu.Lock()
	defer m.mu.Unlock()
	if waste >= m.costs[query].waste {
		m.costs[query] = cost{waste, plan}
	}
}

// planNode is a node of PostgreSQL's plans. Its counts are averages per loop.
type planNode struct {
	Type      string  `json:"Node Type"`
	Table     string  `json:"Relation Name"`
	Index     string  `json:"Index Name"`
	Role      string  `json:"Parent Relationship"`
	Loops     float64 `json:"Actual Loops"`
	Rows      float64 `json:"Actual Rows"`
	Filtered  float64 `json:"Rows Removed by Filter"`
	Rechecked float64 `json:"Rows Removed by Index Recheck"`
	Plans     []planNode
}

// reads returns how many rows the plan has read from tables, and a line for each of its scans.
func (n planNode) reads() (rows int, scans string) {
	if strings.HasSuffix(n.Type, "Scan") && n.Table != "" {
		rows = int(n.Loops * (n.Rows + n.Filtered + n.Rechecked))
		scans = n.Type + " " + n.Table + " " + n.Index + ": " + strconv.Itoa(rows) + "\n"
	}
	for _, child := range n.Plans {
		childRows, childScans := child.reads()
		rows, scans = rows+childRows, scans+childScans
	}
	return rows, scans
}

func (n planNode) produced() int {
	for _, child := range n.Plans {
		if n.Type == "ModifyTable" && child.Role == "Outer" {
			return int(child.Rows)
		}
	}
	return int(n.Rows)
}

// openPostgreSQL lets the module auto_explain send each executed plan to the client, which needs a superuser.
func (m *meter) openPostgreSQL() *sql.DB {
	config := must(pgx.ParseConfig(m.store.DSN))(m.t)
	config.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) {
		_, text, isPlan := strings.Cut(notice.Message, "plan:\n")
		if !isPlan {
			return
		}
		var explained struct {
			Query string `json:"Query Text"`
			Plan  planNode
		}
		if err := json.Unmarshal([]byte(text), &explained); err != nil {
			m.t.Errorf("a plan cannot be read: %v", err)
		}
		read, scans := explained.Plan.reads()
		m.record(explained.Query, read, explained.Plan.produced(), scans)
	}
	open := stdlib.OpenDB
	if m.isPipelined {
		open = pgxstore.OpenDB
	}
	db := open(*config, stdlib.OptionAfterConnect(func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, `LOAD 'auto_explain'; SET auto_explain.log_level = notice; SET auto_explain.log_format = json;
			SET auto_explain.log_analyze = on; SET auto_explain.log_timing = off; SET auto_explain.log_min_duration = 0`)
		return err
	}))
	m.t.Cleanup(func() { testdb.NoError(m.t, db.Close()) })
	return db
}

// mariaDBSession has the counters of a connection from before its latest statement.
type mariaDBSession struct {
	query          string
	read, produced int
}

// onMariaDBStep measures a connection's previous statement, whose rows have been read by now.
func (m *meter) onMariaDBStep(_ context.Context, e sqlhook.Event) error {
	if e.Step != sqlhook.Statement {
		return nil
	}
	m.mu.Lock()
	session := m.sessions[e.Conn]
	if session == nil {
		session = new(mariaDBSession)
		m.sessions[e.Conn] = session
	}
	m.mu.Unlock()
	err := m.settle(e.Conn, session)
	session.query = e.Query
	return err
}

func (m *meter) settle(conn driver.Conn, session *mariaDBSession) error {
	const show = "SHOW SESSION STATUS WHERE Variable_name IN" +
		" ('Rows_read', 'Rows_sent', 'Handler_write', 'Handler_update', 'Handler_delete')"
	rows, err := conn.(driver.QueryerContext).QueryContext(context.Background(), show, nil)
	if err != nil {
		return err
	}
	var now mariaDBSession
	row := make([]driver.Value, 2)
	for err = rows.Next(row); err == nil; err = rows.Next(row) {
		value, _ := strconv.Atoi(string(row[1].([]byte)))
		if string(row[0].([]byte)) == "Rows_read" {
			now.read = value
		} else {
			now.produced += value
		}
	}
	if !errors.Is(err, io.EOF) {
		return err
	}
	if session.query != "" {
		m.record(session.query, now.read-session.read, now.produced-session.produced, "")
	}
	*session = now
	return rows.Close()
}

func (m *meter) onSQLiteStep(_ context.Context, e sqlhook.Event) error {
	if e.Step == sqlhook.StatementDone {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.queries[e.Query] = true
	}
	return nil
}

var (
	hasPlan = regexp.MustCompile(`^(SELECT|INSERT|UPDATE|DELETE|WITH) `)

	// wholeTable matches a step that reads a table, or all of a handler's rows in it. Its groups have the name.
	wholeTable = regexp.MustCompile(`(?m)^SCAN (\S+)(?: USING .*)?$|^SEARCH (\S+) USING (?:AUTOMATIC .*|.*\(consumer_name=\?\))$`)

	// staysSmall matches the tables that do not grow. The alias r stands for handler_reports.
	staysSmall = regexp.MustCompile(`^(r$|sqlite_|schema_steps|handler_|process_heartbeats|producers)`)
)

// explainOnSQLite records that a statement reads the whole table if its plan says so. A LIMIT ends a search of a handler's
// rows early, if the search yields the wanted order.
func (m *meter) explainOnSQLite(query string) {
	// Only the connection that has created a temporary table sees it. SQLite runs no loop under a false condition.
	if !hasPlan.MatchString(query) || strings.Contains(query, " temp.") || strings.HasSuffix(query, "WHERE 1 = 0") {
		return
	}
	rows, err := m.store.db.QueryContext(m.t.Context(), "EXPLAIN QUERY PLAN "+query, make([]any, strings.Count(query, "?"))...)
	plan := strings.Join(must(sqldb.Collect(rows, err, func(scan sqldb.Scan) (step string, err error) {
		err = scan(new(int), new(int), new(int), &step)
		return step, err
	}))(m.t), "\n")
	endsEarly := strings.Contains(query, "ORDER BY") && strings.Contains(query, "LIMIT") && !strings.Contains(plan, "TEMP B-TREE")
	read := 0
	for _, step := range wholeTable.FindAllStringSubmatch(plan, -1) {
		isScan := step[1] != "" || strings.Contains(step[0], "AUTOMATIC")
		name := step[1] + step[2]
		isDerived := strings.Contains(plan, "CO-ROUTINE "+name+"\n") || strings.Contains(plan, "MATERIALIZE "+name+"\n")
		if !isDerived && !staysSmall.MatchString(name) && (isScan || !endsEarly) {
			read = m.store.size
		}
	}
	m.record(query, read, 0, plan)
}
