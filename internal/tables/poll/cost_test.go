package poll_test

import (
	"database/sql"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// rowsRead returns how many rows and index entries the only connection of db has read so far.
func rowsRead(t *testing.T, db *sqldb.Database) (total int) {
	if db.Dialect == sqldb.PostgreSQL {
		testdb.Exec(t, db.DB, "SELECT pg_stat_force_next_flush()")
		return testdb.Count(t, db.DB, "SELECT SUM(seq_tup_read) + (SELECT SUM(idx_tup_read) FROM pg_stat_user_indexes"+
			" WHERE schemaname = current_schema()) FROM pg_stat_user_tables WHERE schemaname = current_schema()")
	}
	rows, err := db.QueryContext(t.Context(),
		"SHOW SESSION STATUS WHERE variable_name LIKE 'Handler_read%' OR variable_name = 'Handler_icp_attempts'")
	testdb.NoError(t, sqldb.EachRow(rows, err, func() error {
		var n int
		err := rows.Scan(new(sql.RawBytes), &n)
		total += n
		return err
	}))
	return total
}

func TestSharedPollReadsNoBacklog(t *testing.T) {
	t.Parallel()
	const backlog = 3000
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		db, d := database.Open(t), database.Driver.Dialect
		analyze := "ANALYZE TABLE "
		if d == sqldb.PostgreSQL {
			if testdb.Count(t, db, "SHOW server_version_num") < 150000 {
				t.Skip("row counters can be flushed only from PostgreSQL 15 on")
			}
			analyze = "ANALYZE "
		}
		s := newService(t, db, 2)
		defer testdb.Must(core.StoreOf(s.other).Join(t.Context(), "another", ""))(t).Leave() // Or its rows are counted as orphans.
		core.StoreOf(s.store).Database().SetMaxOpenConns(1)
		s.awaitSleep()

		const held = "held_messages (message_key, position, reason, attempts, error, held_at"
		now, later := d.FromNow(0), d.FromNow(time.Hour)
		for _, rows := range []struct{ into, values, handler, due string }{
			{held, "'', 0, 'failed', 1, '', " + now, handler, later},
			{held, "'', 0, 'failed', 1, '', " + now, handler, "NULL"},
			{held, "'', 0, 'failed', 1, '', " + now, "another", now},
			{"output_messages (error, stored_at", "'', " + now, "another", now},
			{"scheduled_messages (message_key, stored_at", "'', " + now, handler, later},
		} {
			testdb.Exec(t, db, "INSERT INTO "+rows.into+", consumer_name, due_at, entity, topic, uuid, metadata, payload)"+
				" SELECT "+strings.Join([]string{rows.values, "'" + rows.handler + "'", rows.due}, ", ")+
				", '', '', '', '', '' FROM "+testdb.Numbers(backlog))
		}
		for _, statistics := range []string{"SELECT 1", analyze + "held_messages, output_messages, scheduled_messages"} {
			testdb.Exec(t, db, statistics)
			before := rowsRead(t, core.StoreOf(s.store).Database())
			s.awaitSleep()
			if read := rowsRead(t, core.StoreOf(s.store).Database()) - before; read >= backlog {
				t.Errorf("after %s, the polls have read %d rows", statistics, read)
			}
		}
	})
}
