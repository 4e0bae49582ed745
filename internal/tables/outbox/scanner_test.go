package outbox_test

import (
	"database/sql"
	"slices"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// storeDueOutputs stores n due outputs. Entity is an SQL expression of the row's index i.
func storeDueOutputs(t *testing.T, db *sql.DB, consumer, topic, entity string, n int) {
	t.Helper()
	exec(t, db, "INSERT INTO output_messages (consumer_name, entity, topic, uuid, metadata, payload, error, stored_at, due_at)"+
		" SELECT '"+consumer+"', "+entity+", '"+topic+"', CONCAT('u', i), '{}', '', '', '2020-01-01', '2020-01-01' FROM "+
		testdb.Numbers(n)+" ORDER BY i")
}

// rowsRead returns how many rows the server reads during do. The pool must have a single connection.
func rowsRead(t *testing.T, db *sqldb.Database, do func()) int {
	t.Helper()
	read := func() (total int) {
		if db.Dialect == sqldb.PostgreSQL {
			exec(t, db.DB, "SELECT pg_stat_force_next_flush()")
			return count(t, db.DB, "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables"+
				" WHERE relid = 'output_messages'::regclass")
		}
		for _, counter := range []string{"key", "next", "rnd_next"} {
			var n int
			noError(t, db.QueryRowContext(t.Context(), "SHOW SESSION STATUS LIKE 'Handler_read_"+counter+"'").Scan(new(string), &n))
			total += n
		}
		return total
	}
	before := read()
	do()
	return read() - before
}

func TestPollCostIsIndependentOfTheBacklog(t *testing.T) {
	t.Parallel()
	const backlog, limit = 5000, 1500
	testdb.On(t, []testdb.Driver{testdb.PGX, testdb.MySQLParseTime}, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		store := openStore(t, db)
		db.SetMaxOpenConns(1)
		analyze := "ANALYZE TABLE output_messages"
		if core.StoreOf(store).Database().Dialect == sqldb.PostgreSQL {
			if count(t, db, "SHOW server_version_num") < 150000 {
				t.Skip("row counters can be flushed only from PostgreSQL 15 on")
			}
			analyze = "ANALYZE output_messages"
		}
		for _, c := range []struct{ name, consumer, entity string }{
			{"one entity", "outbox", "'e1'"},
			{"many entities", "outbox", "CONCAT('e', i)"},
			{"no entity", "outbox", "''"},
			{"another outbox", "other", "CONCAT('e', i)"},
		} {
			exec(t, db, "TRUNCATE output_messages")
			storeDueOutputs(t, db, c.consumer, "orders", c.entity, backlog)
			poll := outbox.New(core.StoreOf(store), "outbox", nil, nil).Poller("e1")
			must(poll(t.Context()))(t)
			for _, statistics := range []string{"stale", "fresh"} {
				rows := rowsRead(t, core.StoreOf(store).Database(), func() { must(poll(t.Context()))(t) })
				if rows > limit || rows == 0 && c.consumer == "outbox" {
					t.Errorf("%s, %s statistics: a poll read %d rows of %d", c.name, statistics, rows, backlog)
				}
				exec(t, db, analyze)
			}
		}
	})
}

func TestLateCommitIsFoundBehindABacklog(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		store := openStore(t, db)
		late := uncommitted(t, db, deduplicator.NewOutbox(store, nil), "orders", newMessage("late", "z"))
		storeDueOutputs(t, db, "outbox", "broken", "CONCAT('e', i)", 2000)
		poll := outbox.New(core.StoreOf(store), "outbox", nil, nil).Poller("z")
		must(poll(t.Context()))(t)
		noError(t, late.Commit())
		if !slices.Contains(must(poll(t.Context()))(t), 1) {
			t.Error("the first poll after the commit missed the output")
		}
	})
}

func TestPollCreatesNoTemporaryFilesOnMariaDB(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	poll := outbox.New(core.StoreOf(openStore(t, db)), "outbox", nil, nil).Poller("e1")
	db.SetMaxOpenConns(1)
	storeDueOutputs(t, db, "outbox", "orders", "CONCAT('e', i)", 200)
	files := func() (n int) {
		noError(t, db.QueryRowContext(t.Context(), "SHOW SESSION STATUS LIKE 'Created_tmp_disk_tables'").Scan(new(string), &n))
		return n
	}
	before := files()
	must(poll(t.Context()))(t)
	must(poll(t.Context()))(t)
	if created := files() - before; created != 0 {
		t.Errorf("%d temporary tables were created on disk", created)
	}
}

// Every other number is a gap, as when handlers publish their outputs themselves.
func TestLateCommitIsFoundAmongManyGaps(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		store := openStore(t, db)
		storeDueOutputs(t, db, "outbox", "broken", "CONCAT('e', i)", 6000)
		poll := outbox.New(core.StoreOf(store), "outbox", nil, nil).Poller("z")
		must(poll(t.Context()))(t)
		late := uncommitted(t, db, deduplicator.NewOutbox(store, nil), "orders", newMessage("late", "z"))
		storeDueOutputs(t, db, "outbox", "broken", "CONCAT('f', i)", 3000)
		var published []int64
		last := int64(count(t, db, "SELECT MAX(number) FROM output_messages"))
		for i := range int64(1400) {
			published = append(published, last-2*i)
		}
		dialect := core.StoreOf(store).Database().Dialect
		exec(t, db, dialect.Rebind(dialect.ChangeRows("output_messages", "number", "")), dialect.Numbers(published))
		for range 6 {
			must(poll(t.Context()))(t)
		}
		noError(t, late.Commit())
		number := count(t, db, "SELECT number FROM output_messages WHERE uuid = 'late'")
		if !slices.Contains(must(poll(t.Context()))(t), int64(number)) {
			t.Error("the first poll after the commit missed the output")
		}
	})
}

func TestFirstPollSkipsTheBacklogOfAnotherOutbox(t *testing.T) {
	t.Parallel()
	const others, own = 20_000, 1200
	db := testdb.Open(t, testdb.PGX)
	store := openStore(t, db)
	if count(t, db, "SHOW server_version_num") < 150000 {
		t.Skip("row counters can be flushed only from PostgreSQL 15 on")
	}
	db.SetMaxOpenConns(1)
	storeDueOutputs(t, db, "outbox", "orders", "CONCAT('e', i)", own)
	storeDueOutputs(t, db, "other", "broken", "CONCAT('e', i)", others)
	var found []int64
	rows := rowsRead(t, core.StoreOf(store).Database(), func() {
		found = must(outbox.New(core.StoreOf(store), "outbox", nil, nil).Poller("e1")(t.Context()))(t)
	})
	slices.Sort(found)
	if found = slices.Compact(found); len(found) != own || rows > others/2 {
		t.Errorf("found %d of %d outputs, and read %d rows", len(found), own, rows)
	}
}
