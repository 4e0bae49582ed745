// Package standby runs a PostgreSQL primary with a standby that a test can cut off and promote.
package standby

import (
	"database/sql"
	"net"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Replication says whether commits wait for the standby.
type Replication string

// The kinds of replication.
const (
	Synchronous  Replication = "synchronous"
	Asynchronous Replication = "asynchronous"
)

// Pair is a primary and its standby. Both end with the test. Its methods are not safe for concurrent use.
type Pair struct {
	// DSN names both servers and asks for the one that takes writes.
	DSN string

	// Primary and Standby are pools on one server each, for the test's own statements. They keep their names after a
	// promotion.
	Primary, Standby *sql.DB

	t       testing.TB
	primary *services.Instance
	standby *services.Instance
	link    *proxy.Proxy
}

// New starts a pair, and returns when the standby streams.
func New(t testing.TB, replication Replication) *Pair {
	t.Helper()
	primary := services.NewInstance(t, services.Postgres)
	standby := services.NewInstance(t, services.Standby, primary)
	p := &Pair{
		DSN:     writableOf(primary, standby),
		Primary: Open(t, "pgx", primary.Value()),
		Standby: Open(t, "pgx", standby.Value()),
		t:       t,
		primary: primary,
		standby: standby,
		link:    proxy.New(t, primary.Addr()),
	}
	host, port, err := net.SplitHostPort(p.link.Address)
	testdb.NoError(t, err)
	Set(t, p.Standby, "wal_retrieve_retry_interval", "100ms")
	Set(t, p.Standby, "primary_conninfo", "user=postgres application_name=linked host="+host+" port="+port)
	state := "async"
	if replication == Synchronous {
		state = "sync"
		Set(t, p.Primary, "synchronous_standby_names", "linked")
	}
	testdb.Await(t, p.Primary, 1, "SELECT COUNT(*) FROM pg_stat_replication"+
		" WHERE application_name = 'linked' AND state = 'streaming' AND sync_state = '"+state+"'")
	return p
}

// writableOf lists two servers in the form that both pgx and lib/pq read.
func writableOf(first, second *services.Instance) (dsn string) {
	ports := strings.ReplaceAll(first.Addr()+","+second.Addr(), "127.0.0.1:", "")
	both := strings.Replace(first.Value(), first.Addr(), "", 1) + "&host=127.0.0.1,127.0.0.1&port=" + ports
	return both + "&target_session_attrs=read-write"
}

// Addresses returns the host and port of each server.
func (p *Pair) Addresses() (primary, standby string) { return p.primary.Addr(), p.standby.Addr() }

// AddPoolers starts a PgBouncer before each server, and returns a DSN that is [Pair.DSN] for those.
func (p *Pair) AddPoolers() (dsn string) {
	p.t.Helper()
	return writableOf(services.NewInstance(p.t, services.PgBouncer, p.primary), services.NewInstance(p.t, services.PgBouncer, p.standby))
}

// Cut ends replication for good. Synchronous commits wait from then on.
func (p *Pair) Cut() { p.link.Refuse(true) }

// AwaitReplay returns when the standby has all that the primary has committed so far.
func (p *Pair) AwaitReplay() {
	p.t.Helper()
	var position string
	testdb.NoError(p.t, p.Primary.QueryRowContext(p.t.Context(), "SELECT pg_current_wal_lsn()::text").Scan(&position))
	testdb.Await(p.t, p.Standby, 1, "SELECT (pg_last_wal_replay_lsn() >= '"+position+"')::int")
}

// Promote kills the primary, and returns when the standby takes writes. It has no standby of its own.
func (p *Pair) Promote() {
	p.t.Helper()
	testdb.NoError(p.t, p.primary.Kill())
	testdb.Want(p.t, p.Standby, 1, "SELECT pg_promote()::int")
}

// Open returns a pool that is closed at the end of the test.
func Open(t testing.TB, driver, dsn string) *sql.DB {
	t.Helper()
	db := testdb.Must(sql.Open(driver, dsn))(t)
	t.Cleanup(func() { _ = db.Close() }) // Its server may be dead.
	return db
}

// Set changes a setting of a PostgreSQL server, and returns when the reload has reached db's session.
func Set(t testing.TB, db *sql.DB, name, value string) {
	t.Helper()
	testdb.Exec(t, db, "ALTER SYSTEM SET "+name+" = '"+value+"'")
	testdb.Exec(t, db, "SELECT pg_reload_conf()")
	testdb.Await(t, db, 1, "SELECT (current_setting('"+name+"') = '"+value+"')::int")
}
